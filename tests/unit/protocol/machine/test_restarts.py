"""Test which units a change restarts, with the files that the build host writes for whole machines."""

import ast
import json
import re
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import cache
from importlib.util import resolve_name
from ipaddress import IPv4Address
from itertools import pairwise
from pathlib import Path

import pytest

from nodebake.builder.artifacts import layers, payload
from nodebake.builder.credentials import rotation, store
from nodebake.builder.model.cluster import Cluster, Registry
from nodebake.builder.model.machine import MachineSettings, OperatorFile
from nodebake.builder.model.settings import Settings
from nodebake.builder.render import overlays
from nodebake.protocol import paths
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.artifacts.payload import Payload
from nodebake.protocol.machine import restarts
from nodebake.protocol.machine.daemons import enabled_units
from nodebake.protocol.machine.restarts import Content, Files
from tests.conftest import ROOT
from tests.support import samples
from tests.support.builder import artifacts

CLUSTER = samples.ha(network_policy=True)
API = "kube-apiserver, kube-controller-manager, kube-scheduler, nodebake-controller"
NOTHING = "restarts nothing"
UNITS = "/etc/systemd/system"
VERBOSE = (("v", "2"),)


@dataclass(frozen=True)
class Site:
    """A secret store and fake components."""

    folder: Path
    parts: artifacts.Parts

    def secrets(self, cluster: Cluster) -> store.Secrets:
        return artifacts.secrets(self.folder, cluster)

    def files(self, cluster: Cluster, name: str, secrets: store.Secrets | None = None) -> Files:
        """Return the files of a machine, as the agent reads them."""
        node = cluster.node(name)
        shared = self.parts.payload(cluster, node)
        built = payload.BuiltPayload(Payload([Part("all", layers.id_of(shared), 1)], ""))
        node_files = artifacts.node_files(cluster, node, self.parts, secrets or self.secrets(cluster), built)
        texts = {file.path: file.link or (file.data or b"").decode() for file in [*shared, *node_files]}
        return {path: Content(text) for path, text in texts.items() if not path.startswith(paths.CURRENT_PAYLOAD)}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("site")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(overlays, "agent_modules", list)  # saves time
        yield Site(folder, artifacts.Parts(folder / "cache", addons=True))


@pytest.fixture(scope="module")
def plane(site: Site) -> Files:
    return site.files(CLUSTER, "control-1")


@pytest.fixture(scope="module")
def worker(site: Site) -> Files:
    return site.files(CLUSTER, "worker-1")


@pytest.fixture(scope="module")
def machines(site: Site) -> list[Files]:
    """Return machines that together have every file that an artifact can have."""
    password = site.folder / "password"
    password.write_text("a password for the registry\n")
    denied = samples.node("worker-9", "worker", 29, denied=True)
    registry = Registry("registry.example.internal", username="user", password_file=password)
    rich = samples.with_addons(
        nodes=(*CLUSTER.nodes, denied), registries=(registry,), bake_ssh_host_keys=True, vip=IPv4Address("192.168.10.9")
    )
    thin = replace(rich, monitoring_namespace="watch", nodes=tuple(node._replace(media="thin") for node in rich.nodes))
    return [
        site.files(rich, "control-1"),
        site.files(thin, "worker-1"),
        site.files(samples.external_etcd(), "etcd-1"),
        site.files(samples.external_etcd(), "control-1"),
        site.files(samples.balanced(), "balancer-1"),
    ]


def with_node(name: str, **changes: object) -> dict[str, object]:
    return {"nodes": tuple(node._replace(**changes) if node.name == name else node for node in CLUSTER.nodes)}


# Change of the cluster -> its effect on control-1 and on worker-1
CHANGES = {
    "new worker": ({"nodes": (*CLUSTER.nodes, samples.node("worker-4", "worker", 24))}, NOTHING, NOTHING),
    "removed worker": ({"nodes": CLUSTER.nodes[:-1]}, NOTHING, NOTHING),
    "object": ({"storage_classes": ("fast",)}, NOTHING, NOTHING),
    "administrator": ({"admins": ("admin", "alice")}, NOTHING, NOTHING),
    "registry": ({"registries": (Registry("registry.example.internal"),)}, NOTHING, NOTHING),
    "serial number": (with_node("worker-1", serial="CZ1"), NOTHING, NOTHING),
    "maxPods": ({"max_pods": 90}, "restarts kubelet", "restarts kubelet"),
    "dnsUpstream": ({"dns_upstream": ("192.168.10.2",)}, "restarts kubelet", "restarts kubelet"),
    "label": (with_node("worker-1", labels=(("rack", "a"),)), NOTHING, "restarts kubelet"),
    "certSANs": ({"cert_sans": ("api.example.internal",)}, f"restarts {API}", NOTHING),
    "denial": (with_node("worker-3", denied=True), f"restarts {API}", NOTHING),
    "flag of the API server": ({"settings": Settings(api_server=VERBOSE)}, f"restarts {API}", NOTHING),
    "authentication": ({"settings": Settings(authentication='{"jwt": []}')}, f"restarts {API}", NOTHING),
    "flag of the controller-manager": (
        {"settings": Settings(controller_manager=VERBOSE)},
        "restarts kube-controller-manager",
        NOTHING,
    ),
    "flag of the scheduler": ({"settings": Settings(scheduler=VERBOSE)}, "restarts kube-scheduler", NOTHING),
    "flag of etcd": ({"settings": Settings(etcd=(("max-wals", "9"),))}, f"restarts etcd, {API}", NOTHING),
    "field of a kubelet": (with_node("worker-1", kubelet_config='{"eventBurst": 9}'), NOTHING, "restarts kubelet"),
    "field of kube-proxy": (
        {"settings": Settings(kube_proxy='{"oomScoreAdj": 0}')},
        "restarts kube-proxy",
        "restarts kube-proxy",
    ),
    "scale": (
        {"scale": 1000},
        "restarts kube-apiserver, kube-controller-manager, kube-scheduler, kubelet, nodebake-controller",
        "restarts kubelet; reloads api-balancer",
    ),
    "ntp": (
        {"ntp": ("192.168.10.2",)},
        "restarts chrony, chronyd, nodebake-clock, nodebake-time, systemd-timesyncd",
        "restarts nodebake-time, systemd-timesyncd",
    ),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_restarts_only_the_units_that_it_concerns(site: Site, plane: Files, worker: Files, name: str) -> None:
    changes, on_plane, on_worker = CHANGES[name]
    cluster = replace(CLUSTER, **changes)
    for before, machine, expected in ((plane, "control-1", on_plane), (worker, "worker-1", on_worker)):
        after = site.files(cluster, machine)
        assert restarts.impact(before, after).describe() == expected
        assert restarts.impact(before, after).is_empty == (expected == NOTHING and name != "registry")
        assert after[paths.NODE_JSON] == before[paths.NODE_JSON], "no setting changes the payload"


@pytest.mark.parametrize(("path", "restarts_all"), [("/etc/hosts", False), ("/etc/systemd/system.conf.d/a.conf", True)])
def test_a_file_of_the_operator_needs_a_canary(site: Site, worker: Files, path: str, restarts_all: bool) -> None:
    settings = MachineSettings(files=(OperatorFile(path, b"text"),))
    with_file = site.files(replace(CLUSTER, **with_node("worker-1", system=settings)), "worker-1")
    for before, after in pairwise((worker, with_file, changed(with_file, path), worker)):
        impact = restarts.impact(before, after)
        assert not impact.is_empty and impact.host_files == (path,)
        assert list(impact.restarted) == (enabled_units("\n".join(worker)) if restarts_all else [])
    assert len({restarts.impact(worker, files).host_digest for files in (with_file, changed(with_file, path))}) == 2


def test_a_changed_issuer_restarts_only_the_api_server_and_its_clients(site: Site) -> None:
    before, after = (
        site.files(replace(CLUSTER, settings=Settings(authentication=json.dumps({"jwt": [url]}))), "control-1")
        for url in ("https://a.test", "https://b.test")
    )
    assert restarts.impact(before, after).describe() == f"restarts {API}"


def restarted(before: Files, after: Files) -> set[str]:
    return {unit.removesuffix(".service") for unit in restarts.impact(before, after).restarted}


def changed(files: Files, *names: str) -> Files:
    return {**files, **{name: Content(f"{files[name].text}\n") for name in names}}


def with_new(files: Files, *programs: str) -> Files:
    digests = json.loads(files[paths.PROGRAM_DIGESTS].text)
    assert digests.keys() >= set(programs)
    return {**files, paths.PROGRAM_DIGESTS: Content(json.dumps(digests | dict.fromkeys(programs, "new")))}


def test_only_daemons_that_run_from_a_layer_restart_with_it(machines: list[Files]) -> None:
    def anywhere(layer: str) -> set[str]:
        return {unit for files in machines for unit in restarted(files, with_new(files, layer))}

    own = {f"nodebake-{name}" for name in ("audit", "content", "controller", "heal", "metrics", "time", "update")}
    assert anywhere(restarts.AGENT) == own
    assert anywhere(restarts.DEBIAN) == own | {"api-balancer", "api-vip", "network-policies"}


@pytest.mark.parametrize(
    ("programs", "expected"),
    [
        ("runc", "containerd"),
        ("etcd etcdctl", f"etcd, {API}"),
        ("kube-apiserver kubectl kubelet kube-proxy", f"{API}, kubelet, kube-proxy"),
    ],
)
def test_a_component_restarts_only_the_units_that_need_it(plane: Files, programs: str, expected: str) -> None:
    after = with_new(plane, *(f"{paths.CURRENT_PAYLOAD}/bin/{name}" for name in programs.split()))
    assert restarted(plane, after) == set(expected.split(", "))


def test_damaged_digests_restart_every_program(plane: Files) -> None:
    damaged = {**plane, paths.PROGRAM_DIGESTS: Content("[")}
    assert {"etcd", "containerd", "kubelet", "nodebake-time", "nodebake-update"} <= restarted(damaged, plane)


def test_every_program_of_a_unit_is_an_input(machines: list[Files]) -> None:
    for files in machines:
        by_unit = restarts.inputs(files)
        digests = json.loads(files[paths.PROGRAM_DIGESTS].text)
        for unit in enabled_units("\n".join(files)):
            text = files[f"{UNITS}/{unit}"].text
            for program in re.findall(rf"{paths.CURRENT_PAYLOAD}/bin/[\w-]+", text):
                assert (program if program in digests else restarts.DEBIAN) in by_unit[unit], (unit, program)


def test_an_unknown_file_restarts_all_units(plane: Files) -> None:
    other = {**plane, "/etc/nodebake/unknown.conf": Content("")}
    units = tuple(enabled_units("\n".join(plane)))
    assert restarts.impact(plane, other).restarted == restarts.impact(other, plane).restarted == units


def test_an_unknown_variable_restarts_all_units_that_get_it(plane: Files) -> None:
    other = {**plane, paths.NODE_ENV: Content(f"{plane[paths.NODE_ENV].text}GOGC=50\n")}
    assert {"etcd", "containerd", "kubelet", "nodebake-content"} <= restarted(plane, other)


def test_no_file_of_an_artifact_is_unknown(machines: list[Files]) -> None:
    """Name a new file in the unit that reads it, or add it to one of the tables in restarts.py."""
    assert {path for files in machines for path in restarts.unaccounted(files, restarts.inputs(files))} == set()


def test_renewed_certificates_restart_their_daemons(site: Site, plane: Files, tmp_path: Path) -> None:
    folder = shutil.copytree(site.folder / "ha.secrets", tmp_path / "store")
    secrets = store.rekey(folder, CLUSTER, ["control-1"], now=artifacts.NOW + timedelta(days=1))
    units = restarted(plane, site.files(CLUSTER, "control-1", secrets))
    assert {"etcd", *API.split(", "), "nodebake-heal", "nodebake-content", "nodebake-update"} <= units
    assert not units & {"containerd", "kube-proxy", "flanneld"}


@pytest.mark.parametrize(
    ("kind", "on_plane", "on_worker"),
    [
        ("encryption", API, ""),
        ("service-account", API, ""),
        (
            "ca",
            f"{API}, etcd, flanneld, kube-proxy, kubelet, network-policies, nodebake-content, nodebake-heal,"
            " nodebake-update",
            "flanneld, kube-proxy, kubelet, network-policies, nodebake-update",
        ),
    ],
)
def test_each_round_of_a_key_rotation_restarts_the_daemons_that_have_the_keys(
    site: Site, tmp_path: Path, kind: str, on_plane: str, on_worker: str
) -> None:
    site.secrets(CLUSTER)
    folder = shutil.copytree(site.folder / "ha.secrets", tmp_path / "store")
    rounds = rotation.rounds(store.rekey(folder, CLUSTER, (), now=artifacts.NOW, kinds=[kind]))
    for name, expected in (("control-1", on_plane), ("worker-1", on_worker)):
        states = [site.files(CLUSTER, name, secrets) for secrets in rounds]
        impacts = [restarted(before, after) for before, after in pairwise(states)]
        assert impacts[0] == set(expected.split(", ")) - {""}
        assert all(units <= impacts[0] for units in impacts)
        for units, (before, after) in zip(impacts, pairwise(states), strict=True):
            credentials = [
                (path.rpartition("/")[2].removesuffix(".service"), source)
                for path, content in after.items()
                for source in re.findall(r"^LoadCredential=.*:(.*)$", content.text, re.MULTILINE)
            ]
            assert {unit for unit, source in credentials if before[source] != after[source]} <= units


# ---- what the agent's programs read

# Files that wait_for_api.py reads only to wait for another daemon, before the unit's own daemon starts
READ_WHILE_WAITING = {paths.API_SERVERS, paths.BOOTSTRAP_KUBECONFIG, paths.FLANNELD_KUBECONFIG}
# Modules that keep nothing between their calls: tables, and code that checks or changes the machine as it is now.
STATELESS = (
    "protocol.paths",
    "protocol.machine.restarts",
    "status.",
    "install.",
    "host.identity",
    "kube.as_node",
    "volume_service.headroom",
    "volumes.set_aside",
    "update.machine.early_keys",
    "update.machine.offers",
    "update.machine.new_machine",
    "update.machine.prepare",
    "update.machine.activation",
)


@dataclass(frozen=True)
class Module:
    """The modules that a module of the agent imports, and the paths and environment variables that it names."""

    imports: set[str]
    paths: set[str]
    variables: set[str]


@cache
def read_module(name: str) -> Module:
    file = ROOT / f"recipes/{name.replace('.', '/')}.py"
    module = Module(set(), set(), set())
    if not file.exists() or name.removeprefix("nodebake.").removeprefix("agent.").startswith(STATELESS):
        return module
    source = file.read_text()
    module.variables.update(re.findall(r'os\.environ(?:\[|\.get\()["\'](\w+)', source))
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.ImportFrom(level=level):
                base = resolve_name("." * level + (node.module or ""), name.rpartition(".")[0])
                module.imports.update([base], (f"{base}.{alias.name}" for alias in node.names))
            case ast.Attribute(value=ast.Name(id="paths"), attr=constant) if constant.isupper():
                module.paths.add(str(getattr(paths, constant)))
            case ast.Constant(value=str(text)) if text.startswith("/etc/"):
                module.paths.add(text)
    if name.endswith(".wait_for_api"):
        module.paths.difference_update(READ_WHILE_WAITING)
    if name.endswith(".new_workers"):  # reads this file from a worker's archive, not from the machine
        module.paths.discard(paths.BOOTSTRAP_KUBECONFIG)
    return module


def agent_code(files: Files) -> Iterator[tuple[str, Module]]:
    """Yield each enabled unit with each module that its programs import, directly or indirectly."""
    parser = (overlays.AGENT / "cli" / "parser.py").read_text()
    programs = dict(re.findall(r'add_program\(\s*"([\w-]+)",\s*"([\w.]+):', parser))
    for unit in enabled_units("\n".join(files)):
        commands = re.findall(rf"^Exec.*{paths.NODEBAKE} ([\w-]+)", files[f"{UNITS}/{unit}"].text, re.MULTILINE)
        waiting = {f"nodebake.agent.{programs[command]}" for command in commands}
        visited = set()
        while waiting:
            name = waiting.pop()
            visited.add(name)
            waiting |= read_module(name).imports - visited
            yield unit, read_module(name)


def missed_files(files: Files, inputs: Mapping[str, Files]) -> set[tuple[str, str]]:
    """Return (unit, path) for each file that a unit's Python code names, but that is not among the unit's inputs."""
    tracked = files.keys() - {*restarts.READ_AT_EACH_USE, *restarts.ENVIRONMENT_FILES, *restarts.SPARE_FILES}
    return {
        (unit, path)
        for unit, module in agent_code(files)
        for path in module.paths & tracked
        if path not in inputs.get(unit, {})
    }


def test_every_file_that_a_unit_s_python_code_names_is_an_input(machines: list[Files]) -> None:
    """Add a missing file to _UNNAMED_INPUTS in restarts.py."""
    assert ("nodebake-content.service", paths.CONTENT_CA) in missed_files(machines[0], {})
    assert sorted({missed for files in machines for missed in missed_files(files, restarts.inputs(files))}) == []


def test_no_daemon_reads_a_variable_that_counts_only_where_it_is_named(machines: list[Files]) -> None:
    variables = {name for files in machines for _, module in agent_code(files) for name in module.variables}
    assert "NODE_NAME" in variables
    assert not list(filter(restarts.NAMED_VARIABLES.fullmatch, variables))
