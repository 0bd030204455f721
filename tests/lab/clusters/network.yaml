# Without Nodebake's pod network and kube-proxy. The test adds `images` and `extraObjects`.
apiVersion: nodebake/v1
name: network
machineNetwork: {subnet: 192.168.10.0/24}
networking: {podNetwork: none}
kubernetes: {kubeProxy: false}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b", taints: []}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
