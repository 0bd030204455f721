# Three control planes and two workers, for virtual machines.
apiVersion: nodebake/v1
name: five
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {storageClasses: [local-nvme], networkPolicy: false, metricsServer: false, localStorage: false}
# No add-ons, because emulated control planes are slow enough without them.
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: control-2, role: control-plane, address: 192.168.10.12, mac: "52:54:00:00:10:0c"}
  - {name: control-3, role: control-plane, address: 192.168.10.13, mac: "52:54:00:00:10:0d"}
  - name: worker-1
    role: worker
    address: 192.168.10.21
    mac: "52:54:00:00:10:15"
    storage: nvme
    volumes: [{name: data, path: /srv/data, size: 5Gi}]
  - {name: worker-2, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}
