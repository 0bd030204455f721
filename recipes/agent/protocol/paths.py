"""The paths of the files that Nodebake keeps on a machine. Each path has one name, and that name is defined here."""

from __future__ import annotations

from pathlib import Path

# The payload

PROGRAMS = Path(__file__).parents[2] / "bin"  # of the payload that this agent runs from
FIRST_BOOT = "/opt/nodebake/first-boot"

# Kubernetes

KUBERNETES_CA = "/etc/kubernetes/pki/kubernetes-ca.crt"  # only on machines that run an API server or connect to one
KUBELET_CERTIFICATE = "/var/lib/kubelet/pki/kubelet-client-current.pem"

# etcd

ETCD_DISK_LATENCY = "/var/lib/nodebake/etcd-disk"

# Installation

FIRST_BOOT_JOURNAL = "/var/lib/nodebake/journal"
INSTALLED = "/var/lib/nodebake/installed"

# The controller and the content service

# Updates
