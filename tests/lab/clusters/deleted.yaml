# Two machines that both run workloads, and no backup target.
apiVersion: nodebake/v1
name: deleted
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b", taints: []}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
