# Two load balancers with a virtual IP, and one control plane.
apiVersion: nodebake/v1
name: balanced
machineNetwork: {subnet: 192.168.10.0/24}
kubernetes: {loadBalancer: nodes, virtualIP: 192.168.10.9}
# No add-ons with pods, because the test does not use them.
addons: {metricsServer: false, localStorage: false}
nodes:
  - {name: balancer-1, role: load-balancer, address: 192.168.10.41, mac: "52:54:00:00:10:29"}
  - {name: balancer-2, role: load-balancer, address: 192.168.10.42, mac: "52:54:00:00:10:2a"}
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
