# Five machines with thin media, which get their payloads from the control planes.
apiVersion: nodebake/v1
name: served
machineNetwork: {subnet: 192.168.10.0/24}
media: {type: thin}
images: [busybox.tar]
# No add-ons with pods, because the test does not use them.
addons: {metricsServer: false, localStorage: false}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:11"}
  - {name: control-2, role: control-plane, address: 192.168.10.12, mac: "52:54:00:00:10:12"}
  - {name: control-3, role: control-plane, address: 192.168.10.13, mac: "52:54:00:00:10:13"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:21"}
  - {name: worker-2, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:22"}
