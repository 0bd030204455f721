# An arm64 worker and an amd64 control plane.
apiVersion: nodebake/v1
name: arm
machineNetwork: {subnet: 192.168.10.0/24}
# No add-ons, because compiling and emulating them takes long.
addons: {networkPolicy: false, metricsServer: false, localStorage: false}
nodes:
  - {name: control, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15", arch: arm64}
