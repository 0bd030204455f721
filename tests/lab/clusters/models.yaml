# One machine with all roles. It is a pool, so that images can be limited to it.
apiVersion: nodebake/v1
name: models
machineNetwork: {subnet: 192.168.10.0/24}
addons: {metricsServer: false, networkPolicy: false, localStorage: false}
pools:
  - {name: gpu, role: control-plane, count: 1, firstAddress: 192.168.10.11, macs: ["52:54:00:00:10:0b"]}
