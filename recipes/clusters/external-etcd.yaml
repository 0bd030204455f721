# Three machines for etcd, two control planes, two load balancers that share a virtual IP address, and workers with
# bonded network cards, a VLAN and local disks.
apiVersion: nodebake/v1
name: external-etcd
media:
  installBy: 12w
kubernetes:
  etcd: {topology: external}
  loadBalancer: nodes
  virtualIP: 10.20.0.10
  controlPlaneEndpoint: api.example.internal:6443
machineNetwork:
  subnet: 10.20.0.0/24
  gateway: 10.20.0.1
  nameservers: [10.20.0.2, 10.20.0.3]
  search: [example.internal]
  ntp: [10.20.0.2]
  interface: eno1
nodes:
  - {name: balancer-1, role: load-balancer, address: 10.20.0.11, serial: CZ1900AA01}
  - {name: balancer-2, role: load-balancer, address: 10.20.0.12, serial: CZ1900AA02}
  - {name: control-1, role: control-plane, address: 10.20.0.21, serial: CZ1900AB01}
  - {name: control-2, role: control-plane, address: 10.20.0.22, serial: CZ1900AB02}
  - {name: etcd-1, role: etcd, address: 10.20.0.31, serial: CZ1900AC01}
  - {name: etcd-2, role: etcd, address: 10.20.0.32, serial: CZ1900AC02}
  - {name: etcd-3, role: etcd, address: 10.20.0.33, serial: CZ1900AC03}
pools:
  - name: worker
    role: worker
    count: 4
    firstAddress: 10.20.0.41
    machineNetwork:
      interface: vlan20
      netplan:
        ethernets: {eno1: {}, eno2: {}}
        bonds:
          bond0: {interfaces: [eno1, eno2], parameters: {mode: 802.3ad, lacp-rate: fast, mii-monitor-interval: 100}}
        vlans:
          vlan20: {id: 20, link: bond0}
    labels: {topology.kubernetes.io/zone: hall-1, example.internal/rack: r07}
    storage: nvme
    volumes:
      - {name: data, path: /srv/data, size: 500Gi}
addons:
  storageClasses: [local-nvme]
