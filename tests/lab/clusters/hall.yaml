# Servers in a datacenter: a bond with VLANs and a bridge, a console on the second serial port, and two boot disks.
apiVersion: nodebake/v1
name: hall
machineNetwork:
  subnet: 10.60.0.0/24
  gateway: 10.60.0.1
  ntp: [10.60.0.2]
  interface: br-mgmt
  netplan:
    ethernets: {ens1f0: {mtu: 9000}, ens1f1: {mtu: 9000}}
    bonds:
      bond0:
        interfaces: [ens1f0, ens1f1]
        mtu: 9000
        parameters: {mode: 802.3ad, transmit-hash-policy: layer2+3, up-delay: 200}
    vlans:
      mgmt: {id: 60, link: bond0, mtu: 1500}
      storage: {id: 61, link: bond0, mtu: 9000}
      guests: {id: 62, link: bond0}
    bridges:
      br-mgmt: {interfaces: [mgmt]}
operatingSystem:
  kernelArgs: ["console=ttyS1,115200"]
  installDisk: {maxSize: 1T, mirror: true}
pools:
  - name: control
    role: control-plane
    count: 3
    firstAddress: 10.60.0.11
    operatingSystem:
      disks: [{device: "/dev/disk/by-path/pci-0000:3b:00.0-nvme-1", mountPoint: /var/lib/etcd}]
  - name: compute
    role: worker
    count: 3
    firstAddress: 10.60.0.21
    operatingSystem:
      kernelArgs: [iommu=pt, hugepagesz=1G, hugepages=8]
    extraNetworks: [{subnet: 10.61.0.0/24, firstAddress: 10.61.0.21, interface: storage}]
