# A cluster with all add-ons.
apiVersion: nodebake/v1
name: addons
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
addons: {serviceAddresses: [192.168.10.200-192.168.10.220], ingress: true}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
  - {name: worker-2, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}
