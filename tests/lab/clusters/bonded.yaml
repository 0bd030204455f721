# One virtual machine with a bond, a VLAN, a storage network on another VLAN, and a disk for data.
name: bonded
machineNetwork: {subnet: 192.168.10.0/24, vlan: 20}
metrics: false
nodes:
  - name: only
    role: control-plane
    address: 192.168.10.11
    links: [{name: nic0, mac: "52:54:00:00:10:0b"}, {name: nic1, mac: "52:54:00:00:11:0b"}]
    bond: active-backup
    extraNetworks: [{subnet: 10.30.0.0/24, address: 10.30.0.11, vlan: 30}]
    disks: [{device: /dev/vdb, mountPoint: /srv/data}]
