# A control plane and a worker with as little work as possible, so that two cores can emulate both.
name: servers
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
networkPolicy: false
metrics: false
localStorage: false
# An emulated API server can take longer than the usual 10 seconds. Each restart of a leader would add to its load.
controllerManager: {extraArgs: {leader-elect-lease-duration: 60s, leader-elect-renew-deadline: 50s, leader-elect-retry-period: 8s}}
scheduler: {extraArgs: {leader-elect-lease-duration: 60s, leader-elect-renew-deadline: 50s, leader-elect-retry-period: 8s}}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
