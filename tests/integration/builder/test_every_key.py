"""Change each key of the cluster file in turn. The change reaches a machine, or is refused with a procedure."""

import copy
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.checks import changes
from nodebake.builder.clusterfile import schema, validation
from nodebake.builder.commands import diff
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.history import History
from nodebake.builder.site import facts
from nodebake.builder.site.last_build import LastBuild
from nodebake.builder.util.errors import BakeErrors
from nodebake.protocol.updates.ancestry import Head
from tests.support import samples
from tests.support.applications import charts
from tests.support.builder.build_host import NOW, Host
from tests.support.security import company_ca
from tests.support.security.certificates import private_ca

ROUTE = {"to": "10.50.0.0/16", "via": "192.168.10.254"}
SYSTEM = {"files": [{"path": "/etc/a", "source": "a"}], "disks": [{"device": "/dev/a", "mountPoint": "/srv/a"}]}


def entry(name: str, address_key: str, number: int) -> dict[str, Any]:
    extra = {"subnet": "10.30.0.0/24", address_key: f"10.30.0.{number}", "interface": "ens2"}
    return {
        "name": name,
        "role": "worker",
        address_key: f"192.168.10.{number}",
        "machineNetwork": {"routes": [{**ROUTE, "to": "10.51.0.0/16"}]},
        "operatingSystem": {
            "files": [{"path": "/etc/b", "source": "a"}],
            "disks": [{"device": "/dev/b", "mountPoint": "/srv/b"}],
        },
        "volumes": [{"name": "v", "path": "/srv/v", "size": "1Gi", "storageClass": "a"}],
        "extraNetworks": [extra],
    }


BASE = {
    "apiVersion": schema.API_VERSION,
    "name": "c",
    "machineNetwork": {"subnet": "192.168.10.0/24", "interface": "eno1", "routes": [ROUTE]},
    "nodes": [entry("w", "address", 21), {"name": "p", "role": "control-plane", "address": "192.168.10.11"}],
    "pools": [{**entry("pool", "firstAddress", 31), "count": 1, "media": {"type": "thin"}}],
    "access": {"machineUsers": [{"name": "ops", "sshAuthorizedKeys": [samples.SSH_KEY]}]},
    "registries": [{"host": "192.168.10.5", "username": "u", "passwordFile": "a", "machinesPull": "missing"}],
    "addons": {"storageClasses": ["a", "b"]},
    "extraObjects": [{"path": "a.yaml"}],
    "helmCharts": [{"name": "a", "chart": "1.0.0.tgz"}],
    "images": [{"image": "registry.example.internal/a:1"}],
    "operatingSystem": SYSTEM,
    "monitoring": {"syslog": {"server": "192.168.10.6", "ca": "logs.pem"}},
}
JWT = {"issuer": {"url": "https://192.168.10.2", "audiences": ["a"]}, "claimMappings": {"username": {"claim": "sub"}}}
# The end of a key's path -> its new value. The longest end counts.
VALUES: dict[str, Any] = {
    "address": "192.168.10.22",
    "clusterAdmins": ["other"],
    "approval": "group",
    "arch": "arm64",
    "auditPolicy": {"rules": [{"level": "Metadata"}]},
    "authentication": {"jwt": [JWT]},
    "backupInterval": "15m",
    "backupTarget.disk": "LABEL=backups",
    "backupTarget.nfs": "192.168.10.2:/backups",
    "backupTarget.path": "/mnt/backups",
    "backupTarget.region": "other",
    "backupTarget.url": "https://192.168.10.2/other",
    "ca": "ca.pem",
    "certSANs": ["api.example.internal"],
    "chart": "2.0.0.tgz",
    "consolePassword": False,
    "controlPlaneEndpoint": "192.168.10.9",
    "coreDNS": False,
    "count": 2,
    "defaults": {"enforce": "restricted"},
    "denied": ["w"],
    "device": "/dev/c",
    "diskEncryption": True,
    "dnsDomain": "other.local",
    "dnsUpstream": ["192.168.10.2"],
    "etcd.topology": "external",
    "exemptions": {"namespaces": ["drivers"]},
    "extraArgs": {"some-flag": "2"},
    "extraNetworks.address": "10.30.0.22",
    "extraNetworks.firstAddress": "10.30.0.32",
    "extraNetworks.subnet": "10.30.0.0/23",
    "extraObjects.path": "b.yaml",
    "extraPackages": ["nvme-cli"],
    "filesystem": "xfs",
    "files.path": "/etc/c",
    "firstAddress": "192.168.10.32",
    "flannelBackend": "host-gw",
    "gateway": "192.168.10.1",
    "host": "192.168.10.6",
    "images.image": "registry.example.internal/a:2",
    "images.public": True,
    "images.pools": ["pool"],
    "ingress": True,
    "interface": "eno2",
    "kernel": "realtime",
    "kernelArgs": ["iommu=pt"],
    "kernelModules": ["nvme_tcp"],
    "kubelet.config": {"eventBurst": 9},
    "kubeProxy.config": {"nftables": {"syncPeriod": "29s"}},
    "kubernetes.version": "v1.37.99",
    "labels": {"rack": "a"},
    "loadBalancer": "external",
    "localStorage": False,
    "mac": "52:54:00:00:10:ab",
    "macs": ["52:54:00:00:10:ab"],
    "maxPods": 50,
    "media.type": "thin",
    "metricsServer": False,
    "mirrors": ["https://192.168.10.5"],
    "monitoring.namespace": "monitoring",
    "mountPoint": "/srv/c",
    "mtu": 9000,
    "name": "other",
    "nameservers": ["192.168.10.2"],
    "namespace": "kube-system",
    "netplan": {"ethernets": {"eno9": {"mtu": 9000}}},
    "networkPolicy": False,
    "nodeCIDRMaskSize": 25,
    "nodes.denied": True,
    "ntp": ["192.168.10.2"],
    "operatingSystem.type": "none",
    "passwordFile": "b",
    "passwordHash": f"$6$salt${'a' * 86}",
    "payloadServer": "http://192.168.10.2",
    "permissions": "0600",
    "podNetwork": "none",
    "podSubnet": "10.245.0.0/16",
    "pools.media.type": "full",
    "removed": ["pool-1"],
    "publicCertificate.names": ["other.example.internal"],
    "repo": "https://b.example.internal",
    "restart": ["cron"],
    "role": "control-plane",
    "search": ["example.internal"],
    "serial": "S1",
    "serials": ["S1"],
    "serviceAddresses": ["192.168.10.200"],
    "serviceSubnet": "10.97.0.0/16",
    "size": "2Gi",
    "source": "b",
    "sshAuthorizedKeys": [f"{samples.SSH_KEY}2"],
    "sshHostKeys": "baked",
    "storage": "fast",
    "storageClass": "b",
    "storageClasses": ["a", "b", "c"],
    "subnet": "192.168.10.0/23",
    "swap": "off",
    "syslog.server": "192.168.10.7",
    "sysctls": {"vm.swappiness": 1},
    "taints": ["a:NoSchedule"],
    "to": "10.52.0.0/16",
    "trustedCAs": ["ca.pem"],
    "units": ["iscsid.service"],
    "username": "other",
    "validity.kubelet": "100d",
    "validity.leaf": "1000d",
    "valuesFile": "a.yaml",
    "version": "2.0.0",
    "versions": {"runc": "v1.5.99"},
    "wait": False,
    "via": "192.168.10.253",
    "virtualIP": "192.168.10.9",
    "volumes.path": "/srv/w",
}
# Key -> other changes, which are made before and after the change
CONDITIONS: dict[str, dict[str, Any]] = {
    **{
        f"kubernetes.etcd.backupTarget.{key}": {
            "kubernetes.etcd.backupTarget": {"url": "https://192.168.10.2/a", "username": "u", "passwordFile": "a"}
        }
        for key in ("url", "region", "username", "passwordFile")
    },
    "kubernetes.apiServer.publicCertificate.names": {"kubernetes.apiServer.publicCertificate": company_ca.ENTRY},
    "kubernetes.loadBalancer": {"kubernetes.controlPlaneEndpoint": "192.168.10.9"},
    "pools.removed": {"pools.count": 2},
    **{
        f"helmCharts.{key}": {
            "helmCharts": [{"name": "a", "chart": "a", "repo": "https://a.example.internal", "version": "1.0.0"}]
        }
        for key in ("repo", "version")
    },
}
# Keys that are not changed here, with the reason
EXEMPT = {
    "acknowledgedWarnings": "only concerns the build host",
    "apiVersion": "has only one value",
    "base": "only supplies other keys: see tests/unit/builder/clusterfile/test_base_file.py",
    "name": "another name is another cluster: see tests/unit/builder/site/test_ownership.py",
    "kubernetes.etcd.topology": "needs other machines too: see tests/unit/builder/checks/test_changes.py",
    "nodes.extraNetworks.firstAddress": "is never valid",
    "pools.extraNetworks.address": "is never valid",
    "downloads.debianVersions": "only concerns the build host",
    "downloads.debianSecurityMirror": "only concerns the build host",
    "downloads.debianMirror": "only concerns the build host",
    **{
        f"downloads.hosts.{key}": "only concerns the build host: see test_company_network.py"
        for key in ("host", "mirror", "ca", "username", "passwordFile")
    },
    **{
        f"kubernetes.apiServer.publicCertificate.{key}": "changes with the other files: see test_public_certificate.py"
        for key in ("certFile", "keyFile", "ca")
    },
    "helmCharts.signedBy": "needs cosign: see tests/integration/images/test_oci_artifacts.py",
    "images.name": "needs a directory: see tests/unit/builder/sources/test_folder_images.py",
    "images.signedBy": "needs cosign: see tests/integration/images/test_oci_artifacts.py",
    **dict.fromkeys(
        (
            "networking.ipv6.podSubnet",
            "networking.ipv6.serviceSubnet",
            "nodes.address6",
            "pools.firstAddress6",
            *(
                f"{owner}machineNetwork.ipv6.{key}"
                for owner in ("", "nodes.", "pools.")
                for key in ("subnet", "gateway")
            ),
        ),
        "needs the other IPv6 keys: see tests/unit/builder/clusterfile/test_ipv6_rules.py",
    ),
    "registries.machinesPull": "only decides which images are included: see test_chart_checks.py",
    "extraObjects.ignoreImages": "only concerns a check: see tests/unit/builder/checks/objects/test_named_images.py",
    "helmCharts.skipCrds": "needs Helm: see tests/integration/applications/test_definition_owners.py",
    "helmCharts.ignoreImages": "needs Helm: see tests/integration/applications/test_chart_checks.py",
    "media.installBy": "only concerns new keys",
    "media.maxFileSize": "only concerns bundles and exports: see tests/integration/updates/test_update_directory.py",
    "media.isoPassphrase": "only concerns ISOs: see tests/integration/install/test_iso_passphrase.py",
    **{f"certificates.endorsements.{key}": "needs the CAs: see test_endorsements.py" for key in ("certFiles", "ca")},
    **{
        f"certificates.caSubject.{key}": "only concerns new keys"
        for key in ("country", "organization", "organizationalUnit")
    },
    "certificates.keyType": "only concerns new keys",
    "certificates.validity.ca": "only concerns new keys",
    **{
        f"{owner}operatingSystem.installDisk.{key}": "only concerns new installations: see tests/unit/installer"
        for owner in ("", "nodes.", "pools.")
        for key in ("path", "serial", "smallest", "minSize", "maxSize", "model", "mirror", "wipe")
    },
}


def keys(shape: dict[str, Any], definitions: dict[str, Any], path: str = "") -> Iterator[str]:
    """Yield the path of each key that has no keys of its own. The items of a list add nothing to the path."""
    shapes = [shape.get("items", shape)]
    shapes += shapes[0].get("anyOf", [])
    sections = [definitions[item["$ref"].rpartition("/")[2]] if "$ref" in item else item for item in shapes]
    properties = {name: value for section in sections for name, value in section.get("properties", {}).items()}
    if not properties:
        yield path
    for name, value in properties.items():
        yield from keys(value, definitions, f"{path}.{name}".lstrip("."))


def all_keys() -> list[str]:
    document = schema.json_schema()
    return list(keys(document, document["$defs"]))


def new_value(key: str) -> Any:
    """Return the value from VALUES, or None."""
    words = key.split(".")
    endings = (".".join(words[start:]) for start in range(len(words)))
    return next((VALUES[ending] for ending in endings if ending in VALUES), None)


def load(host: Host, values: dict[str, Any]) -> Cluster:
    """Return the cluster of BASE with other values. In a list, the first item is changed."""
    document: dict[str, Any] = json.loads(json.dumps(BASE))
    for key, value in values.items():
        *parents, last = key.split(".")
        section: Any = document
        for parent in parents:
            section = section.setdefault(parent, {})
            section = section[0] if isinstance(section, list) else section
        section[last] = copy.deepcopy(value)
    return validation.load(host.file("c.yaml", json.dumps(document)), now=NOW)


def test_every_key_has_a_case() -> None:
    assert [key for key in all_keys() if key not in EXEMPT and new_value(key) is None] == []
    assert set(EXEMPT) <= set(all_keys())


@pytest.mark.long
def test_each_change_reaches_a_machine_or_is_refused(tmp_path: Path) -> None:
    host = Host(tmp_path)
    for name in "ab":
        host.file(name, f"content-{name}")
        host.file(f"{name}.yaml", json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}}))
    for version in ("1.0.0", "2.0.0"):
        charts.package(tmp_path / f"{version}.tgz", version=version)
    host.file("logs.pem", private_ca(tmp_path, "192.168.10.6")[0].read_text())
    host.file("ca.pem", private_ca(tmp_path, "corp.example.internal")[0].read_text())
    company_ca.write(tmp_path)
    base = load(host, {})
    host.build(base.file)
    build = host.create_build(base.file)
    [downloaded] = load(host, CONDITIONS["helmCharts.repo"]).helm_charts
    build.host.choices.remember("charts", downloaded.source, "1" * 64)  # as a full build does

    def machines(cluster: Cluster) -> dict[str, diff.Machine]:
        preview = diff.preview_of(build, cluster)
        for role, _ in cluster.payloads:  # a full build would stop here
            preview.audit.payload(node_recipe.settings(cluster, role, node_recipe.any_images({})), role)
        return diff._planned(preview, LastBuild(), Head(History().lineage))

    def worker_facts(cluster: Cluster, name: str) -> list[str | None]:
        preview = diff.preview_of(build, cluster)
        topics = {**facts.declared(preview), **facts.built(preview)}
        return [topics[topic].get(fact) for topic, fact in facts.of_machine(cluster.node(name))]

    unchanged = machines(base)
    assert machines(base) == unchanged, "otherwise every change would seem to reach the machines"
    lost = []
    for key in sorted(set(all_keys()) - set(EXEMPT)):
        conditions = CONDITIONS.get(key, {})
        before = load(host, conditions) if conditions else base
        try:
            after = load(host, {**conditions, key: new_value(key)})
        except BakeErrors as invalid:
            lost.append(f"{key} has no valid case: {invalid}")
            continue
        old, new = (changes.restricted_values(cluster, b"key") for cluster in (before, after))
        try:
            changes.check(after, History().extended(old), new, ())
        except BakeErrors as refusal:
            assert all(changes.PROCEDURES in (error.remedy or "") for error in refusal.errors), key
            continue
        earlier = machines(before) if conditions else unchanged
        later = machines(after)
        if later == earlier:
            lost.append(key)
        workers = [node.name for node in after.workers if node.name in earlier]
        changed = next((name for name in workers if later[name].node_files != earlier[name].node_files), None)
        if changed and worker_facts(before, changed) == worker_facts(after, changed):
            lost.append(f"{key} changes {changed}, whose artifact would still name the old generation")
    assert not lost, "\n".join(lost)
