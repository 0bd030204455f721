# Three control planes, which also run etcd, and three workers. Each worker has a load balancer for the API servers.
# recipes/docs/cluster-file.md explains every key.
apiVersion: nodebake/v1
name: ha
machineNetwork:
  subnet: 192.168.10.0/24
  # Write your time servers here. Without them the machines' clocks drift apart, and the build warns.
  # ntp: [192.168.10.2]
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: control-2, role: control-plane, address: 192.168.10.12, mac: "52:54:00:00:10:0c"}
  - {name: control-3, role: control-plane, address: 192.168.10.13, mac: "52:54:00:00:10:0d"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
  - {name: worker-2, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}
  - {name: worker-3, role: worker, address: 192.168.10.23, mac: "52:54:00:00:10:17"}
# `doit reveal NAME` prints root's password for a machine's console. For SSH, write your public key here.
# access:
#   machineUsers:
#     - {name: admin, sshAuthorizedKeys: ["ssh-ed25519 AAAA... admin@example"]}
