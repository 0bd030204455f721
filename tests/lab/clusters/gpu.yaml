# A control plane with thin media. The test adds a worker from recipes/docs/models-and-gpus.md.
apiVersion: nodebake/v1
name: gpu
machineNetwork: {subnet: 192.168.10.0/24}
media: {type: thin}
addons: {metricsServer: false, networkPolicy: false, localStorage: false}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:11"}
