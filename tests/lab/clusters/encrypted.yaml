# An etcd machine is the cheapest machine whose ISO has a passphrase.
name: encrypted
machineNetwork: {subnet: 192.168.10.0/24}
etcd: external
diskEncryption: true
isoPassphrase: true
nodes:
  - {name: etcd-1, role: etcd, address: 192.168.10.31, mac: "52:54:00:00:10:31"}
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:11"}
