"""Combine the real node files of two builds, as a rollback does."""

import json
import shutil
import socket
import subprocess
import tomllib
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.install import rollback
from nodebake.agent.install.artifact import Artifact, files_below
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.model.cluster import BackupTarget, Cluster, Endpoint, Registry
from nodebake.builder.model.settings import Settings
from nodebake.builder.render import overlays
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError
from nodebake.protocol.machine import restarts
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.machines.layout import IMAGES

pytestmark = pytest.mark.slow

VIP = IPv4Address("192.168.10.9")
REGISTRY = Registry("registry.example.org", mirrors=("https://good.example.org",))
TIME = ("time.example.org",)


class Builds:
    """The generations of one machine. They share their secrets, so that only the cluster file makes them differ."""

    def __init__(self, folder: Path, name: str, previous: Cluster, newest: Cluster) -> None:
        self._folder = folder
        self._name = name
        nodes = {node.name: node for node in (*previous.nodes, *newest.nodes)}
        everything = replace(previous, nodes=tuple(nodes.values()))
        self._secrets = artifacts.secrets(folder, everything)
        self.previous = self.build("previous", previous)
        self.newest = self.build("newest", newest)

    def build(self, label: str, cluster: Cluster) -> Artifact:
        folder = self._folder / label
        artifact = Artifact(System(folder), folder, Mock(encode=lambda: b"", part=lambda _: Mock(digest=label)))
        for file in artifacts.all_node_files(cluster, cluster.node(self._name), self._secrets, NOT_BUILT, image=IMAGES):
            path = artifact.node_files.path(file.path)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.data or b"")
        return artifact

    def roll_back(self) -> Artifact:
        rollback.remove_credentials(self.previous)
        return rollback.stage(self.previous, self.newest, self._folder / "staged")


def texts(artifact: Artifact) -> dict[str, str]:
    """Return the node files, without the record of the rollback and the cluster's objects."""
    left_out = (paths.CREDENTIALS_SOURCE, paths.INVENTORY, "/etc/nodebake/objects/")
    files = files_below(artifact.node_files.root)
    return {path: file.read_text() for path, file in files.items() if not path.startswith(left_out)}


def replaced(cluster: Cluster, old: str = "control-1") -> Cluster:
    """Return the cluster in which a new machine, at the end of the list, has replaced another."""
    removed = cluster.node(old)
    added = samples.node("new", removed.role, 99, runs_etcd=removed.runs_etcd)
    return replace(cluster, nodes=(*(node for node in cluster.nodes if node != removed), added))


def case(title: str, name: str, previous: Cluster, identity: Cluster, **settings: Any) -> Any:
    """Return an update that changes the identity and the settings, and the cluster that has only the new identity."""
    return pytest.param(name, previous, replace(identity, **settings), identity, id=f"{title} on {name}")


EXTERNAL = samples.ha(load_balancer="external", control_plane_endpoint=Endpoint("old.example.org"))
BALANCED = samples.balanced()
MIRRORED = samples.ha(registries=(REGISTRY,))
WITH_VIP = samples.ha(vip=VIP)
POLICED = replace(EXTERNAL, network_policy=True)
MONITORED = replace(BALANCED, monitoring_namespace="monitoring")
BUCKET = BackupTarget(url="https://s3.example.org/bucket")
EXTRAS = replace(samples.external_etcd(), monitoring_namespace="monitoring", backup_target=BUCKET)
NEW_ENDPOINT = Endpoint("new.example.org")
WRONG_MIRROR = (replace(REGISTRY, mirrors=("https://wrong.example.org",)), Registry("added.example.org"))
CASES = [
    case("endpoint", "worker-1", EXTERNAL, replace(EXTERNAL, control_plane_endpoint=NEW_ENDPOINT), max_pods=50),
    case("policies", "worker-1", POLICED, replace(POLICED, control_plane_endpoint=NEW_ENDPOINT), network_policy=False),
    *(case("virtual IP", name, BALANCED, replace(BALANCED, vip=VIP + 70)) for name in ("worker-1", "balancer-1")),
    case("registries", "worker-1", MIRRORED, replaced(MIRRORED), registries=WRONG_MIRROR),
    *(case("ntp", name, samples.ha(), replaced(samples.ha()), ntp=TIME) for name in ("worker-1", "control-3")),
    case("removed ntp", "worker-1", samples.ha(ntp=TIME), replaced(samples.ha(ntp=TIME)), ntp=(), swap="off"),
    *(case("priority", name, WITH_VIP, replaced(WITH_VIP)) for name in ("control-2", "control-3")),
    *(case("extras", name, EXTRAS, replaced(EXTRAS, "control-2"), swap="off") for name in ("etcd-1", "control-1")),
    case("monitoring", "balancer-1", MONITORED, replaced(MONITORED)),
    case("control plane", "balancer-1", BALANCED, replaced(BALANCED)),
    *(
        case("etcd", name, samples.external_etcd(), replaced(samples.external_etcd(), "etcd-2"))
        for name in ("etcd-1", "control-1")
    ),
]


@pytest.mark.parametrize(("name", "previous", "newest", "expected"), CASES)
def test_a_rollback_equals_a_build_with_the_old_settings_and_the_new_identity(
    tmp_path: Path, name: str, previous: Cluster, newest: Cluster, expected: Cluster
) -> None:
    builds = Builds(tmp_path, name, previous, newest)
    before = texts(builds.previous)
    assert texts(builds.roll_back()) == texts(builds.build("expected", expected)) != before


def test_containerd_asks_the_new_control_planes_and_then_the_old_mirror(tmp_path: Path) -> None:
    staged = Builds(tmp_path, "worker-1", MIRRORED, replace(replaced(MIRRORED), registries=WRONG_MIRROR)).roll_back()
    hosts = tomllib.loads(texts(staged)[f"/etc/containerd/certs.d/{REGISTRY.host}/hosts.toml"])
    *planes, mirror = hosts["host"]
    assert set(planes) == {f"https://{node.address}:6444" for node in replaced(MIRRORED).control_planes}
    assert (mirror, hosts["server"]) == (*REGISTRY.mirrors, f"https://{REGISTRY.host}")


@pytest.mark.needs("haproxy", "keepalived", "root")
def test_the_real_programs_accept_the_joined_files(tmp_path: Path) -> None:
    card = next((name for _, name in socket.if_nameindex() if name != "lo"), None)
    if card is None:
        pytest.skip("needs a network card")
    root = Builds(tmp_path, "balancer-1", BALANCED, replace(replaced(BALANCED), vip=VIP + 70)).roll_back().node_files
    folder = root.path("/etc/nodebake")
    for file in (folder / "haproxy.cfg", folder / "keepalived.conf"):
        text = file.read_text().replace("/etc/", f"{root.root}/etc/").replace("@INTERFACE@", card)
        file.write_text(text.replace("/usr/local/lib/nodebake/check-api", "/usr/bin/true"))
    haproxy = ["/usr/sbin/haproxy", "-c", "-dW", "-f", "haproxy.cfg", "-f", "haproxy-servers.cfg"]
    keepalived = ["/usr/sbin/keepalived", "--config-test", "-f", str(folder / "keepalived.conf")]
    for command, addresses in ((haproxy, "haproxy-servers.cfg"), (keepalived, "keepalived-addresses.conf")):
        subprocess.run(command, cwd=folder, check=True)
        (folder / addresses).write_text("")
        assert subprocess.run(command, cwd=folder, capture_output=True).returncode, "the program reads both files"


@pytest.mark.parametrize(
    ("name", "previous", "newest", "key"),
    [
        ("etcd-1", {"backup_target": BUCKET}, {}, "backupTarget"),
        ("etcd-1", {"backup_target": BUCKET}, {"backup_target": BackupTarget("/mnt")}, "backupTarget"),
        ("etcd-1", {"monitoring_namespace": "monitoring"}, {}, "monitoring.namespace"),
        ("control-1", {"vip": VIP}, {"vip": None}, "virtualIP"),
        ("control-1", {"vip": None}, {"vip": VIP}, "virtualIP"),
        ("worker-1", {"load_balancer": "external", "control_plane_endpoint": NEW_ENDPOINT}, {}, "loadBalancer"),
    ],
)
def test_a_rollback_is_refused_if_a_part_lacks_a_file(
    tmp_path: Path, name: str, previous: dict[str, Any], newest: dict[str, Any], key: str
) -> None:
    cluster = replace(samples.external_etcd(), load_balancer="local")
    builds = Builds(tmp_path, name, replace(cluster, **previous), replace(cluster, **newest))
    with pytest.raises(InstallError, match=f"an update has changed {key}, and the machine would lack /etc/"):
        builds.roll_back()


def test_a_new_template_is_rolled_back_unless_it_is_identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overlays, "OVERLAYS", shutil.copytree(overlays.OVERLAYS, tmp_path / "overlays"))
    for name in ("setting.j2", "member.identity.j2"):
        (tmp_path / "overlays/per-node/etc" / name).write_text("{{ cluster.max_pods }}")
    staged = texts(Builds(tmp_path, "worker-1", samples.ha(max_pods=50), samples.ha(max_pods=60)).roll_back())
    assert (staged["/etc/setting"], staged["/etc/member"]) == ("50", "60")


@pytest.mark.parametrize("value", ["cluster.control_planes", "cluster['vip']", "node.address", "install_by"])
def test_a_settings_template_cannot_name_the_identity(tmp_path: Path, value: str) -> None:
    (tmp_path / "file.j2").write_text(f"{{{{ {value} }}}}")
    cluster = samples.ha()
    with pytest.raises(BakeError, match=r"only a template that ends in \.identity\.j2|'install_by' is undefined"):
        overlays.render(tmp_path, {"cluster": cluster, "node": cluster.workers[0], "install_by": "now"})


ISSUER = Settings(authentication=json.dumps({"jwt": [{"issuer": {"url": "https://id.example.org"}}]}))
EXEMPT = Settings(pod_security=json.dumps({"exemptions": {"namespaces": ["shop"]}}))
RESTRICTED = Settings(pod_security=json.dumps({"defaults": {"enforce": "restricted"}}))


@pytest.mark.parametrize(
    ("previous", "newest", "loosened"),
    [
        (ISSUER, Settings(), ["token issuer https://id.example.org"]),
        (Settings(), ISSUER, []),
        (EXEMPT, Settings(), ["Pod Security exemption of shop (namespaces)"]),
        (Settings(), EXEMPT, []),
        (Settings(), RESTRICTED, ["Pod Security default enforce: baseline"]),
        (RESTRICTED, Settings(), []),
        (Settings(audit_policy='{"rules": [{"level": "None"}]}'), Settings(), ["another audit policy"]),
        (
            Settings(),
            Settings(api_server=(("enable-admission-plugins", "AlwaysPullImages"),)),
            ["other API server flags for admission"],
        ),
    ],
)
def test_a_rollback_names_the_settings_that_get_looser(
    tmp_path: Path, previous: Settings, newest: Settings, loosened: list[str]
) -> None:
    builds = Builds(tmp_path, "control-1", samples.ha(settings=previous), samples.ha(settings=newest))
    before, after = (
        {path: restarts.Content(text) for path, text in texts(artifact).items()}
        for artifact in (builds.newest, builds.roll_back())
    )
    assert list(restarts.impact(before, after).loosened) == loosened
