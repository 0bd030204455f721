# The smallest cluster with three external etcd members and a worker.
apiVersion: nodebake/v1
name: separate
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
kubernetes: {etcd: {topology: external}}
# No add-ons with pods, because the test does not use them.
addons: {metricsServer: false, localStorage: false}
nodes:
  - {name: etcd-1, role: etcd, address: 192.168.10.31, mac: "52:54:00:00:10:31"}
  - {name: etcd-2, role: etcd, address: 192.168.10.32, mac: "52:54:00:00:10:32"}
  - {name: etcd-3, role: etcd, address: 192.168.10.33, mac: "52:54:00:00:10:33"}
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:11"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:21"}
