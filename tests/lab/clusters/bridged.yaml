# A control plane with the virtual IP, which gets its reserved address on a bridge by DHCP, and a plain worker.
apiVersion: nodebake/v1
name: bridged
machineNetwork: {subnet: 192.168.10.0/24, mtu: 1400}
kubernetes: {virtualIP: 192.168.10.9}
images: [busybox.tar]
addons: {metricsServer: false, localStorage: false}
nodes:
  - name: control-1
    role: control-plane
    address: 192.168.10.11
    machineNetwork:
      interface: br0
      netplan:
        ethernets: {eno1: {}}
        bridges:
          spare: {optional: true}
          br0:
            interfaces: [eno1]
            dhcp4: true
            macaddress: "52:54:00:00:10:0b"
            routes: [{to: 10.50.0.0/16, via: 192.168.10.254, metric: 50}]
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
