# Replaces kube-bench's cfg/config.yaml: the paths of files and programs on a machine. kube-bench calls units "confs".
# "optional" marks components that only run on other machines if etcd is external. Without it, their checks would fail.
master:
  components: [apiserver, scheduler, controllermanager, etcd, kubelet]
  apiserver:
    optional: true
    bins: [kube-apiserver]
    defaultconf: /etc/systemd/system/kube-apiserver.service
  scheduler:
    optional: true
    bins: [kube-scheduler]
    defaultconf: /etc/systemd/system/kube-scheduler.service
    defaultkubeconfig: /etc/kubernetes/scheduler.conf
  controllermanager:
    optional: true
    bins: [kube-controller-manager]
    defaultconf: /etc/systemd/system/kube-controller-manager.service
    defaultkubeconfig: /etc/kubernetes/controller-manager.conf
  etcd:
    optional: true
    bins: [etcd]
    defaultconf: /etc/systemd/system/etcd.service
    defaultdatadir: /var/lib/etcd
  kubelet:
    bins: [kubelet]

etcd:
  components: [etcd]
  etcd:
    bins: [etcd]
    defaultconf: /etc/systemd/system/etcd.service
    defaultdatadir: /var/lib/etcd

controlplane:
  components: [apiserver]
  apiserver:
    bins: [kube-apiserver]
    defaultconf: /etc/systemd/system/kube-apiserver.service

node:
  components: [kubelet, proxy]
  kubelet:
    bins: [kubelet]
    defaultsvc: /etc/systemd/system/kubelet.service
    defaultconf: /etc/kubernetes/kubelet.yaml
    defaultkubeconfig: /var/lib/kubelet/kubeconfig
    defaultcafile: /etc/kubernetes/pki/kubernetes-ca.crt
  proxy:
    bins: [kube-proxy]
    defaultconf: /etc/kubernetes/kube-proxy.yaml
    defaultkubeconfig: /etc/kubernetes/kube-proxy.conf

target_mapping:
  cis-1.12: [master, node, controlplane, etcd]
