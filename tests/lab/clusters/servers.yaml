# A control plane and a worker with as little work as possible, so that two cores can emulate both.
apiVersion: nodebake/v1
name: servers
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {networkPolicy: false, metricsServer: false, localStorage: false}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21} # takes the only interface with a link
