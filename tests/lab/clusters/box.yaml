# One machine from a vendor who does not know the customer's network.
apiVersion: nodebake/v1
name: box
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1}
networking: {dnsUpstream: [192.168.10.2]}
kubernetes: {virtualIP: 192.168.10.9}
images: [busybox.tar]
addons: {metricsServer: false, localStorage: false, networkPolicy: false}
nodes:
  - {name: only, role: control-plane, address: 192.168.10.11}
