# One machine with all roles.
apiVersion: nodebake/v1
name: single
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {storageClasses: [local-nvme]}
nodes:
  - name: only
    role: control-plane
    address: 192.168.10.11
    mac: "52:54:00:00:10:0b"
    storage: nvme
    volumes: [{name: data, path: /srv/data, size: 5Gi}]
