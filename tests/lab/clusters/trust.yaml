# One machine whose system has the cluster's public key before its first boot.
apiVersion: nodebake/v1
name: trust
machineNetwork: {subnet: 192.168.10.0/24}
nodes:
  - {name: only, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
