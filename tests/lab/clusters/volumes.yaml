# A worker with all three kinds of local volumes, and a control plane with a backup target. Both disks are in memory.
apiVersion: nodebake/v1
name: volumes
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {storageClasses: [directory, disk]}
kubernetes: {etcd: {backupTarget: {path: /mnt/backups}}}
operatingSystem:
  files:
    - {path: /etc/systemd/system/mnt-backups.mount, source: mnt-backups.mount}
    - {path: /etc/systemd/system/srv-disk.mount, source: srv-disk.mount}
  units: [mnt-backups.mount, srv-disk.mount]
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - name: worker-1
    role: worker
    address: 192.168.10.21
    mac: "52:54:00:00:10:15"
    volumes:
      - {name: directory, path: /srv/directory, size: 5Gi, storageClass: directory}
      - {name: disk, path: /srv/disk, size: 5Gi, storageClass: disk}
