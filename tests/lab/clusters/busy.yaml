# A worker with busy databases, and a control plane with a backup disk. The test mounts all disks by hand.
apiVersion: nodebake/v1
name: busy
machineNetwork: {subnet: 192.168.10.0/24}
kubernetes: {etcd: {backupTarget: {path: /mnt/backups}}}
acknowledgedWarnings: [unmounted-backup-target]
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
