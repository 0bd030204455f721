"""The paths of the files that Nodebake keeps on a machine."""

from __future__ import annotations

from pathlib import Path

KUBERNETES_CA = "/etc/kubernetes/pki/kubernetes-ca.crt"  # only on machines that run an API server or connect to one
KUBELET_CERTIFICATE = "/var/lib/kubelet/pki/kubelet-client-current.pem"

PROGRAMS = Path(__file__).parents[2] / "bin"  # of this payload

FIRST_BOOT_JOURNAL = "/var/lib/nodebake/journal"
INSTALLED = "/var/lib/nodebake/installed"
FIRST_BOOT = "/opt/nodebake/first-boot"
ETCD_DISK_LATENCY = "/var/lib/nodebake/etcd-disk"
