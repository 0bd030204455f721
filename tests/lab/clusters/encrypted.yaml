# An etcd machine is the cheapest machine whose ISO has a passphrase.
apiVersion: nodebake/v1
name: encrypted
machineNetwork: {subnet: 192.168.10.0/24}
kubernetes: {etcd: {topology: external}}
operatingSystem: {diskEncryption: true}
media: {isoPassphrase: true}
nodes:
  - {name: etcd-1, role: etcd, address: 192.168.10.31, mac: "52:54:00:00:10:31"}
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:11"}
