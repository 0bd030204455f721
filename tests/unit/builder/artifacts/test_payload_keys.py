"""Change every key of the cluster file in turn. Only keys that choose programs or images may change a payload."""

import copy
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder import addons
from nodebake.builder.artifacts import manual, payload
from nodebake.builder.clusterfile import schema, validation
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render import overlays
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.security import company_ca
from tests.support.security.certificates import private_ca

# Keys that choose programs or images, or only concern the build host
CHOICES = (
    "apiVersion arch base debianMirror debianSecurityMirror debianVersions helmCharts hosts images ingress loadBalancer"
    " metricsServer networkPolicy podNetwork role topology version versions acknowledgedWarnings coreDNS backupTarget"
)
BASE: dict[str, Any] = {
    "apiVersion": schema.API_VERSION,
    "name": "keys",
    "machineNetwork": {"subnet": "192.168.10.0/24", "interface": "e*"},
    "nodes": [
        {"name": "control-1", "role": "control-plane", "address": "192.168.10.11"},
        {"name": "worker", "role": "worker", "address": "192.168.10.20"},
    ],
    "monitoring": {"syslog": {"server": "192.168.10.6", "ca": "ca.pem"}},  # chooses rsyslog by being set
    "pools": [{"name": "pool", "role": "worker", "count": 1, "firstAddress": "192.168.10.30"}],
    # virtualIP, localStorage and serviceAddresses choose a program or an image by being set. Their values are settings.
    "kubernetes": {"virtualIP": "192.168.10.9"},
    "addons": {
        "storageClasses": ["local"],
        "localStorage": "/srv/volumes",
        "serviceAddresses": ["192.168.10.200-192.168.10.210"],
    },
}
# A key, or its last part -> a value other than that of BASE
VALUES: dict[str, Any] = {
    "address": "192.168.10.12",
    "access.denied": ["worker"],
    "access.clusterAdmins": ["alice"],
    "approval": "group",
    "auditPolicy": {"rules": [{"level": "Metadata"}]},
    "authentication": {"jwt": []},
    "backupInterval": "15m",
    "ca": "4000d",
    "certSANs": ["api.example.internal"],
    "config": {"eventBurst": 9},
    "consolePassword": False,
    "controlPlaneEndpoint": "api.example.internal:6443",
    "count": 150,
    "defaults": {"enforce": "restricted"},
    "denied": True,
    "diskEncryption": True,
    "disks": [{"device": "/dev/vdb", "mountPoint": "/srv/data"}],
    "dnsDomain": "other.local",
    "dnsUpstream": ["192.168.10.2"],
    "exemptions": {"namespaces": ["drivers"]},
    "extraArgs": {"v": 2},
    "extraNetworks": [{"subnet": "10.30.0.0/24", "address": "10.30.0.1", "interface": "storage0"}],
    "extraObjects": ["objects.yaml"],
    "extraPackages": ["tree"],
    "files": [{"path": "/etc/a", "source": "objects.yaml"}],
    "firstAddress": "192.168.10.40",
    "flannelBackend": "host-gw",
    "gateway": "192.168.10.1",
    "installBy": "30d",
    "interface": "eno1",
    "isoPassphrase": True,
    "kernel": "realtime",
    "kernelArgs": ["iommu=pt"],
    "kernelModules": ["nvme_tcp"],
    "keyType": "ecdsa-p384",
    "kubeProxy": {"config": {"oomScoreAdj": 0}},  # false leaves the program out
    "labels": {"rack": "a"},
    "leaf": "300d",
    "localStorage": "/srv/other",
    "mac": "52:54:00:00:00:03",
    "macs": ["52:54:00:00:00:04"],
    "maxFileSize": "4000M",
    "maxPods": 90,
    "type": "thin",
    "maxSize": "1T",
    "minSize": "100Gi",
    "mirror": True,
    "model": "DELLBOSS*",
    "monitoring.namespace": "monitoring",
    "monitoring.syslog.ca": "logs.pem",
    "monitoring.syslog.server": "192.168.10.7",
    "mtu": 9000,
    "netplan": {"ethernets": {"eno9": {"mtu": 9000}}},
    "name": "other",
    "nameservers": ["192.168.10.2"],
    "nodeCIDRMaskSize": 23,
    "ntp": ["192.168.10.2"],
    "operatingSystem.type": "none",
    "path": "/dev/sda",
    "payloadServer": "http://192.168.10.2:8080",
    "podSubnet": "10.200.0.0/16",
    "pools.extraNetworks": [{"subnet": "10.30.0.0/24", "firstAddress": "10.30.0.1", "interface": "storage0"}],
    "endorsements": {"ca": "root.crt", "certFiles": ["api.crt"]},
    "country": "DE",
    "organization": "Example",
    "organizationalUnit": "Platform",
    "publicCertificate": company_ca.ENTRY,
    "registries": [{"host": "registry.example.internal", "mirrors": ["https://mirror.example.internal"]}],
    "removed": ["pool-1"],
    "routes": [{"to": "10.50.0.0/16", "via": "192.168.10.1"}],
    "search": ["example.internal"],
    "serial": "CZ1",
    "serials": ["CZ2"],
    "serviceAddresses": ["192.168.10.220-192.168.10.230"],
    "serviceSubnet": "10.100.0.0/16",
    "smallest": True,
    "sshHostKeys": "baked",
    "storage": "nvme",
    "storageClasses": ["other"],
    "subnet": "192.168.10.0/23",
    "swap": "off",
    "sysctls": {"vm.swappiness": 1},
    "taints": ["dedicated=storage:NoSchedule"],
    "trustedCAs": ["ca.pem"],
    "units": ["iscsid.service"],
    "machineUsers": [{"name": "alice", "sshAuthorizedKeys": [samples.SSH_KEY]}],
    "certificates.validity.kubelet": "100d",
    "virtualIP": "192.168.10.8",
    "volumes": [{"name": "data", "path": "/srv/data", "size": "1Gi"}],
    "wipe": True,
}


def keys(section: dict[str, Any], definitions: dict[str, Any]) -> Iterator[str]:
    """Yield the paths of all keys of the schema, including those of nodes and pools."""
    for key, entry in section["properties"].items():
        reference = entry["items"]["$ref"] if key in ("nodes", "pools") else entry.get("$ref")
        if reference is None or key in (*CHOICES.split(), "publicCertificate", "endorsements"):  # valid only as a whole
            yield key
        else:
            yield from (f"{key}.{name}" for name in keys(definitions[reference.rpartition("/")[2]], definitions))


def with_other_value(key: str) -> dict[str, Any]:
    document = copy.deepcopy(BASE)
    if "6" in key:  # the IPv6 keys are valid only together
        document["networking"] = {"ipv6": {"podSubnet": "fd00:244::/56", "serviceSubnet": "fd00:96::/112"}}
        document["machineNetwork"]["ipv6"] = {"subnet": "fd00:10::/64", "gateway": "fd00:10::1"}
        document["nodes"][0]["address6"] = "fd00:10::11"
        document["nodes"][1]["address6"] = "fd00:10::20"
        document["pools"][0]["firstAddress6"] = "fd00:10::30"
        return document
    *parents, name = key.split(".")
    target: Any = document
    for parent in parents:
        target = target.setdefault(parent, {})
        if isinstance(target, list):
            target = target[-1 if name == "denied" else 0]
    target[name] = VALUES[key if key in VALUES else name]
    if name == "removed":
        target["count"] = 2
    if name == "wipe":
        target["serial"] = "S1"
    return document


def load(document: dict[str, Any], folder: Path) -> Cluster:
    (folder / "objects.yaml").write_text("{apiVersion: v1, kind: Namespace, metadata: {name: shop}}\n")
    file = folder / "cluster.yaml"
    file.write_text(json.dumps(document))
    return validation.load(file, now=artifacts.NOW)


def ingredients(cluster: Cluster, parts: artifacts.Parts) -> list[object]:
    """Return everything that the payloads are made of."""
    return [
        (
            payload.files(cluster, role, arch, parts.binaries, debian_id=""),
            overlays.packages(cluster, role),
            addons.unused_components(cluster),
        )
        for role, arch in cluster.payloads
    ]


@pytest.mark.slow
def test_no_setting_changes_a_payload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new key needs a value in VALUES, or an entry in CHOICES."""
    one_module = overlays.agent_modules()[:1]
    monkeypatch.setattr(overlays, "agent_modules", lambda: one_module)  # saves time
    monkeypatch.setattr(manual, "files", list)
    parts = artifacts.Parts(tmp_path / "cache", addons=True)
    private_ca(tmp_path, "192.168.10.6")[0].rename(tmp_path / "logs.pem")
    private_ca(tmp_path, "corp.example.internal")[0].rename(tmp_path / "ca.pem")
    company_ca.write(tmp_path)
    base = load(BASE, tmp_path)
    before = ingredients(base, parts)
    document = schema.json_schema()
    settings = [key for key in keys(document, document["$defs"]) if key.rpartition(".")[2] not in CHOICES.split()]
    assert {"kubelet.maxPods", "networking.podSubnet", "nodes.address"} <= set(settings)
    changing = []
    for key in settings:
        cluster = load(with_other_value(key), tmp_path)
        assert cluster != base, key
        if ingredients(cluster, parts) != before:
            changing.append(key)
    assert changing == []
