# Three control planes that run workloads and share a virtual IP, and one worker. The test attaches the backup disk.
apiVersion: nodebake/v1
name: loss
machineNetwork: {subnet: 192.168.10.0/24}
addons: {metricsServer: false, networkPolicy: false}
images: [busybox.tar, postgresql.tar]
kubernetes:
  virtualIP: 192.168.10.9
  etcd: {backupTarget: {disk: LABEL=backups}}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b", taints: []}
  - {name: control-2, role: control-plane, address: 192.168.10.12, mac: "52:54:00:00:10:0c", taints: []}
  - {name: control-3, role: control-plane, address: 192.168.10.13, mac: "52:54:00:00:10:0d", taints: []}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
