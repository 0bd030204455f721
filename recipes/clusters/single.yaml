# One machine that is control plane, etcd member and worker. This is for trials: the cluster stops if the machine fails.
apiVersion: nodebake/v1
name: single
machineNetwork:
  subnet: 192.168.10.0/24
  interface: e*  # the machine has one network card, whatever its name is
nodes:
  - {name: only, role: control-plane, address: 192.168.10.11}
