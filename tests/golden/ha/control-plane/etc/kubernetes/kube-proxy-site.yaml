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
# NodePorts answer on all addresses except loopback, because the site address may change or come from DHCP.
nodePortAddresses:
  - 0.0.0.0/0
iptables:
  localhostNodePorts: false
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
