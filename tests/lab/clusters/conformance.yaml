# The smallest cluster for Kubernetes' conformance tests, which need two workers. All settings are the defaults.
apiVersion: nodebake/v1
name: conformance
machineNetwork: {subnet: 192.168.10.0/24}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
  - {name: worker-2, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}
