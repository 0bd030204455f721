# One machine with all roles, for a virtual machine.
name: lean
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
storageClasses: [local-nvme]
# No add-ons, because emulated control planes are slow enough without them.
networkPolicy: false
metrics: false
localStorage: false
nodes:
  - name: only
    role: control-plane
    address: 192.168.10.11
    mac: "52:54:00:00:10:0b"
    storage: nvme
    volumes: [{name: data, path: /srv/data, size: 5Gi}]
