# One machine, which sends its data to servers outside the cluster.
apiVersion: nodebake/v1
name: offsite
machineNetwork: {subnet: 192.168.10.0/24}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b", serial: LOST-0001}
