# A site that is off for a year. The denied worker never runs.
apiVersion: nodebake/v1
name: shipped
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {metricsServer: false}  # it would verify the kubelets' certificates with the host's clock
access: {denied: [stolen]}
nodes:
  - {name: control, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
  - {name: stolen, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}
