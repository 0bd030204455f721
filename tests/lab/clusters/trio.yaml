# Three control planes that run all workloads. The test gives each an XFS disk for its volumes, and one backup disk to all.
apiVersion: nodebake/v1
name: trio
machineNetwork: {subnet: 192.168.10.0/24}
addons: {metricsServer: false, networkPolicy: false}
kubernetes: {etcd: {backupTarget: {path: /mnt/backups}}}
operatingSystem:
  files:
    - {path: /etc/systemd/system/mnt-backups.mount, source: mnt-backups.mount}
    - {path: /etc/systemd/system/srv-volumes.mount, source: srv-volumes.mount}
  units: [mnt-backups.mount, srv-volumes.mount]
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b", taints: []}
  - {name: control-2, role: control-plane, address: 192.168.10.12, mac: "52:54:00:00:10:0c", taints: []}
  - {name: control-3, role: control-plane, address: 192.168.10.13, mac: "52:54:00:00:10:0d", taints: []}
