# The names of the interface and of the data disk are wrong.
apiVersion: nodebake/v1
name: guessed
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1, ntp: [192.168.10.2]}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11}
  - name: worker-1
    role: worker
    address: 192.168.10.21
    operatingSystem: {disks: [{device: /dev/disk/by-id/guess, mountPoint: /srv/data}]}
