# One machine of each role, without add-ons that have pods.
apiVersion: nodebake/v1
name: monitored
machineNetwork: {subnet: 192.168.10.0/24}
kubernetes: {etcd: {topology: external}, loadBalancer: nodes, virtualIP: 192.168.10.9}
addons: {metricsServer: false, localStorage: false}
nodes:
  - {name: etcd-1, role: etcd, address: 192.168.10.31, mac: "52:54:00:00:10:1f"}
  - {name: balancer-1, role: load-balancer, address: 192.168.10.41, mac: "52:54:00:00:10:29"}
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
