# A worker, which may be a virtual machine, and its control plane.
apiVersion: nodebake/v1
name: worker
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {storageClasses: [local-nvme]}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - name: worker-1
    role: worker
    address: 192.168.10.21
    mac: "52:54:00:00:10:15"
    storage: nvme
    volumes: [{name: data, path: /srv/data, size: 5Gi}]
