# Machines with thin media: their payload comes from a web server on the machines' network.
apiVersion: nodebake/v1
name: thin
machineNetwork: {subnet: 192.168.10.0/24}
media: {type: thin, payloadServer: http://192.168.10.254:8080}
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
