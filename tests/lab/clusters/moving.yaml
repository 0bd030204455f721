# A highly available cluster whose control planes have site addresses. The worker gets its first one after the move.
apiVersion: nodebake/v1
name: moving
machineNetwork: {subnet: 192.168.10.0/24, gateway: 10.10.0.1, interface: eno1}
networking: {dnsUpstream: [10.10.0.1]}
kubernetes: {virtualIP: 10.10.0.9}
images: [busybox.tar]
addons: {metricsServer: false, localStorage: false, networkPolicy: false}
nodes:
  - {name: worker-1, role: worker, address: 192.168.10.21}
pools:
  - name: control
    role: control-plane
    count: 3
    firstAddress: 192.168.10.11
    extraNetworks: [{subnet: 10.10.0.0/24, firstAddress: 10.10.0.11}]
