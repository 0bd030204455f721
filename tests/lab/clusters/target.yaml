# Three control planes and a worker. The chart in ../shop runs on control-1, so that it answers while the worker is off.
apiVersion: nodebake/v1
name: target
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {metricsServer: false, localStorage: false}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b", taints: []}
  - {name: control-2, role: control-plane, address: 192.168.10.12, mac: "52:54:00:00:10:0c"}
  - {name: control-3, role: control-plane, address: 192.168.10.13, mac: "52:54:00:00:10:0d"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
