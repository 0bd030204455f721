# A control plane and a worker, at first without a backup target. The workloads run on the worker.
apiVersion: nodebake/v1
name: year
machineNetwork: {subnet: 192.168.10.0/24}
addons: {metricsServer: false}
images: [busybox.tar, postgresql.tar, migrate.tar]
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
