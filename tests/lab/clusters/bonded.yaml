# A virtual worker with a bond, a VLAN, a storage network on another VLAN, and a disk for data. The control plane is a
# container on an untagged port.
apiVersion: nodebake/v1
name: bonded
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {metricsServer: false, localStorage: false}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - name: worker-1
    role: worker
    address: 192.168.10.21
    machineNetwork:
      interface: vlan20
      netplan:
        ethernets:
          nic0: {match: {macaddress: "52:54:00:00:10:15"}, set-name: nic0}
          nic1: {match: {macaddress: "52:54:00:00:11:15"}, set-name: nic1}
        bonds:
          bond0: {interfaces: [nic0, nic1], parameters: {mode: active-backup, mii-monitor-interval: 100}}
        vlans:
          vlan20: {id: 20, link: bond0}
          vlan30: {id: 30, link: bond0}
    extraNetworks: [{subnet: 10.30.0.0/24, address: 10.30.0.21, interface: vlan30}]
    operatingSystem:
      disks: [{device: /dev/vdb, mountPoint: /srv/data}]
