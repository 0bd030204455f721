# One control plane and two workers. The ISO of worker-1 is stolen.
apiVersion: nodebake/v1
name: stolen
machineNetwork: {subnet: 192.168.10.0/24}
nodes:
  - {name: control, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
  - {name: worker-2, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}
