"""Prepare machines of the lab so that kubeadm forms a cluster at their next power-on.

The machines get what a disk image made for kubeadm has: all programs are installed, and all images are imported. The
programs are those of Nodebake's payloads. README.md lists the other choices.
"""

import shutil
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import yaml

from nodebake.agent.kube import client_certificates
from nodebake.builder.artifacts import seed
from nodebake.builder.lab import host
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.sources import binaries, golang
from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.records import read_fetched
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.workload import write_image

_PACKAGE = "k8s.io/kubernetes/cmd/kubeadm"
_STATIC_PODS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
_REPOSITORY = "bench.invalid"
_TOKEN = "abcdef.0123456789abcdef"
_CERTIFICATE_KEY = "0" * 64  # these clusters exist only in the lab
_API = "kubeadm.k8s.io/v1beta4"
_SCRIPT = Path(__file__).parent / "by_hand" / "kubeadm"


def build(baked: Path, folder: Path) -> Path:
    """Build kubeadm from Go modules, and the images of its static pods. Return the folder that has them all.

    baked: build/<cluster> of any cluster
    folder: a new folder
    """
    kubernetes, _ = next(binaries._go_builds(load_components()["kubernetes"], binaries.MODULES / "kubernetes"))
    module = shutil.copytree(kubernetes.module, folder / "module")
    go = golang.find_go()
    host.run([go.program, "list", "-C", module, "-mod=mod", "-deps", _PACKAGE], timeout=900)  # adds missing modules
    recipe = replace(kubernetes, module=module, packages=[_PACKAGE])
    result = golang.go_build(recipe, golang.Toolchain(go, "amd64"), folder, lambda: None, title="kubeadm")
    for program in read_fetched(baked / "binaries" / "amd64.json"):
        if program.name in _STATIC_PODS:
            reference = f"{_REPOSITORY}/{program.name}:{program.origin.version}"
            binary = Path(shutil.copyfile(program.path, folder / f"{program.name}.bin"))
            binary.chmod(0o755)
            write_image(result / f"{program.name}.tar", reference, {program.name: binary}, Env=["PATH=/"])
    return result


def administrator(lab: Lab) -> bytes:
    """Return a certificate and its key (PEM) with all rights in kubeadm's cluster. Call this before prepare()."""
    pki = Path(f"/proc/{lab.machine(lab.cluster.control_planes[0].name).pid}/root/etc/kubernetes/pki")
    authority = client_certificates.Authority(pki / "kubernetes-ca.crt", pki / "kubernetes-ca.key")
    now = datetime.now(UTC)
    return client_certificates.issue(authority, "bench", "system:masters", now, now + timedelta(days=1))


def prepare(lab: Lab, built: Path, machine: Machine) -> None:
    """Replace Nodebake by kubeadm on a running machine without cluster data, and switch the machine off.

    built: from build()
    """
    cluster = lab.cluster
    node = machine.node
    target = Path(f"/proc/{machine.pid}/root/opt/kubeadm")
    shutil.copytree(built, target, ignore=shutil.ignore_patterns("*.tar") if node.role == "worker" else None)
    shutil.copy(_SCRIPT, target / "script")
    (target / "config.yaml").write_text(yaml.safe_dump_all(configuration(cluster, node)))
    action = "init" if node == cluster.control_planes[0] else "join"
    machine.run("/opt/kubeadm/script", "prepare", action, timeout=600)
    machine.crash()
    user_data = yaml.safe_load(seed.user_data(cluster)) | {"runcmd": [["/opt/kubeadm/script", action]]}
    del user_data["write_files"], user_data["bootcmd"]
    documents: dict[str, bytes | Path] = {
        "user-data": f"#cloud-config\n{yaml.safe_dump(user_data)}".encode(),
        "meta-data": seed.meta_data(node, "kubeadm"),
        "network-config": seed.network_config(cluster, node),
        "script": _SCRIPT,  # write_iso() needs one file on the disk
    }
    iso = lab.folder / f"kubeadm-{node.name}.iso"
    seed.write_iso(documents, iso, label=seed.LABEL, mtime=1)
    machine.insert(iso)


def configuration(cluster: Cluster, node: Node) -> list[dict[str, Any]]:
    """Return the documents for `kubeadm init` on the first control plane, and for `kubeadm join` on other machines."""
    first = cluster.control_planes[0]
    components = load_components()
    registration = {
        "imagePullPolicy": "Never",
        "ignorePreflightErrors": ["all"],  # the machines are containers
        "kubeletExtraArgs": [{"name": "node-ip", "value": str(node.address)}],
    }
    common = {"apiVersion": _API, "nodeRegistration": registration}
    plane = {"localAPIEndpoint": {"advertiseAddress": str(node.address)}, "certificateKey": _CERTIFICATE_KEY}
    endpoint = f"{first.address}:6443"
    if node != first:
        token = {"apiServerEndpoint": endpoint, "token": _TOKEN, "unsafeSkipCAVerification": True}
        join = {**common, "kind": "JoinConfiguration", "discovery": {"bootstrapToken": token}}
        return [join if node.role == "worker" else {**join, "controlPlane": plane}]
    return [
        {**common, **plane, "kind": "InitConfiguration", "bootstrapTokens": [{"token": _TOKEN}]},
        {
            "apiVersion": _API,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": components["kubernetes"].version,
            "imageRepository": _REPOSITORY,
            "controlPlaneEndpoint": endpoint,
            "etcd": {"local": {"imageTag": components["etcd"].version}},
            "networking": {"podSubnet": str(cluster.pod_subnet), "serviceSubnet": str(cluster.service_subnet)},
            "dns": {"disabled": True},
            "proxy": {"disabled": True},
        },
    ]
