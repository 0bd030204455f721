# 5 control planes and 5,000 workers with thin media: one control plane gets payloads.iso, and serves the others.
apiVersion: nodebake/v1
name: large
media:
  type: thin
kubelet:
  maxPods: 100
networking:
  podSubnet: 10.128.0.0/11  # 8,192 networks of /24, one for each node
  serviceSubnet: 10.96.0.0/16
machineNetwork:
  subnet: 172.16.0.0/16
  gateway: 172.16.0.1
  ntp: [172.16.0.2]
  interface: eno1
pools:
  - {name: control, role: control-plane, count: 5, firstAddress: 172.16.0.11}
  - {name: worker, role: worker, count: 5000, firstAddress: 172.16.8.1}
