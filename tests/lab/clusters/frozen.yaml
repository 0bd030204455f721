# The cluster whose data tests/frozen keeps. Its certificates last long, because later versions build updates for it.
apiVersion: nodebake/v1
name: frozen
machineNetwork: {subnet: 192.168.10.0/24}
certificates: {validity: {ca: 36500d, leaf: 36000d}}
kubernetes: {etcd: {backupTarget: {path: /mnt/backups}}}
acknowledgedWarnings: [unmounted-backup-target]
addons: {metricsServer: false, networkPolicy: false}
images: [busybox.tar]
extraObjects: [objects.yaml]
helmCharts: [{name: web, namespace: default, chart: web, valuesFile: values.yaml}]
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
