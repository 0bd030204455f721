# Only etcd-1 starts: it becomes healthy without Kubernetes.
apiVersion: nodebake/v1
name: packages
machineNetwork: {subnet: 192.168.10.0/24}
kubernetes: {etcd: {topology: external}}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: etcd-1, role: etcd, address: 192.168.10.31, mac: "52:54:00:00:10:1f"}
