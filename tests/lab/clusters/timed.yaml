# One machine with an NTP server, whose swap is turned off.
apiVersion: nodebake/v1
name: timed
machineNetwork: {subnet: 192.168.10.0/24, ntp: [192.168.10.250]}
operatingSystem: {swap: "off"}
images: [busybox.tar]
addons: {storageClasses: [local-nvme], networkPolicy: false, metricsServer: false, localStorage: false}
# No add-ons, because emulated control planes are slow enough without them.
nodes:
  - name: only
    role: control-plane
    address: 192.168.10.11
    mac: "52:54:00:00:10:0b"
    storage: nvme
    volumes: [{name: data, path: /srv/data, size: 5Gi}]
