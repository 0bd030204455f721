apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: nftables
clientConnection:
  kubeconfig: /etc/kubernetes/kube-proxy.conf
clusterCIDR: "10.244.0.0/16"
# Treat traffic from the pod subnet as local, with any pod network.
detectLocalMode: ClusterCIDR
bindAddress: 0.0.0.0
bindAddressHardFail: false
healthzBindAddress: 127.0.0.1:10256
metricsBindAddress: 127.0.0.1:10249
enableProfiling: false
# NodePorts only answer on the node's own address. A machine with a site address uses kube-proxy-site.yaml instead.
nodePortAddresses:
  - primary
configSyncPeriod: 15m0s
nftables:
  masqueradeAll: false
  minSyncPeriod: 1s
  syncPeriod: 30s
conntrack:
  maxPerCore: 32768
  min: 131072
  tcpEstablishedTimeout: 24h0m0s
  tcpCloseWaitTimeout: 1h0m0s
oomScoreAdj: -999
logging:
  format: text
