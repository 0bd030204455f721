# Programs of Debian 13 that payloads bring, for each tree: package -> what to take out of it. Programs go to
# /opt/nodebake/current/bin. The build adds all libraries that they need, so they run on any distribution.
common:
  python3: [usr/bin/python3.13, usr/lib/python3.13] # the agent
  age: [usr/bin/age] # encrypts backups, and decrypts updates
  chrony: [usr/sbin/chronyd]
  python3-cheroot: # the HTTP server of nodebake-content and nodebake-metrics, and the two packages that it imports
    - usr/lib/python3/dist-packages/cheroot/*.py
    - usr/lib/python3/dist-packages/cheroot/workers/*.py
    - usr/lib/python3/dist-packages/jaraco/functools/*.py
    - usr/lib/python3/dist-packages/more_itertools/*.py
etcd: {}
backup:
  rclone: [usr/bin/rclone] # even without a target, so that an old ISO can restore the site
backup-target: {}
volume-backup: {}
restic:
  restic: [usr/bin/restic] # copies and restores the volumes of its node
kubelet:
  conntrack: [usr/sbin/conntrack] # kube-proxy ends connections to removed endpoints
  ethtool: [usr/sbin/ethtool] # disable-tunnel-offload
  iptables: [usr/sbin/xtables-nft-multi, usr/lib/*/xtables] # flanneld does not start without it, even with nftables
  nftables: [usr/sbin/nft] # kube-proxy, flanneld, the portmap plugin
control-plane:
  python3-cryptography: # nodebake-controller parses and signs certificates
    - usr/lib/python3/dist-packages/cryptography
    - usr/lib/python3/dist-packages/_cffi_backend*
  python3-yaml: [usr/lib/python3/dist-packages/yaml] # nodebake-controller reads the manifests of Helm releases
  python3-zstandard: # `nodebake images add` reads .tar.zst
    - usr/lib/python3/dist-packages/zstandard/__init__.py
    - usr/lib/python3/dist-packages/zstandard/backend_c.*
load-balancer:
  haproxy: [usr/sbin/haproxy]
virtual-address:
  keepalived: [usr/sbin/keepalived]
  iproute2: [usr/bin/ip]
syslog:
  rsyslog:
    - usr/sbin/rsyslogd
    - usr/lib/*/rsyslog/imfile.so
    - usr/lib/*/rsyslog/imjournal.so
    - usr/lib/*/rsyslog/lm*.so
