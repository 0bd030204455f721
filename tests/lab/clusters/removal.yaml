# The worker is removed by mistake, and added again.
apiVersion: nodebake/v1
name: removal
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {metricsServer: false}
nodes:
  - {name: control, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b", taints: []}
  - {name: worker, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
