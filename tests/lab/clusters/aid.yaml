# The smallest cluster with a worker, and with a machine that has no kubelet.
apiVersion: nodebake/v1
name: aid
machineNetwork: {subnet: 192.168.10.0/24}
kubernetes: {etcd: {topology: external}}
addons: {metricsServer: false, localStorage: false}
nodes:
  - {name: etcd-1, role: etcd, address: 192.168.10.31, mac: "52:54:00:00:10:1f"}
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
