"""Build a cluster as most operators do: from upstream's releases, on a build host without Go."""

from pathlib import Path
from urllib.parse import urlsplit

from nodebake.builder.sources import definitions
from nodebake.builder.sources.components import COMPONENTS, load_components
from nodebake.builder.sources.records import read_fetched
from nodebake.builder.util.hashing import sha256_of
from tests.conftest import ROOT, copy_project
from tests.support import upstream
from tests.support.applications.charts import job, package
from tests.support.builder.doit_runs import BuildHost
from tests.support.dependencies.release_hosts import CDNS, ReleaseHosts, forget_components, release_hosts
from tests.support.dependencies.sources import new_run
from tests.support.servers import status

IMAGE = "ghcr.io/example/app:1"
ALL_COMPONENTS = """\
addons: {serviceAddresses: [192.168.10.200-192.168.10.220], ingress: true}
helmCharts: [{name: app, chart: app.tgz}]
"""
PATCHED = {"runc": "v1.5.99", "traefik": "v3.6.99"}  # a file and an image


def publish_all(hosts: ReleaseHosts, binaries: Path, folder: Path) -> dict[str, str]:
    """Publish every component. Return program name -> SHA-256.

    Compiling MetalLB and Traefik takes minutes, and the build runs neither, so another Go program stands in for them.
    """
    programs = dict.fromkeys(("metallb-controller", "metallb-speaker", "traefik"), binaries / "static")
    programs |= {path.name: path for path in binaries.iterdir()} | {"helm": upstream.helm()}
    for name, component in load_components().items():
        files = {file: programs[file] for file in component.files} or {name: binaries / "static"}
        hosts.publish(name, PATCHED.get(name, (component.released or component).version), files, ["amd64"])
        if component.definitions:
            objects = definitions.read([definitions.obtain(component, new_run(folder), released=False)])
            hosts.publish_definitions(name, component.version, objects[name])
    hosts.add_image(IMAGE, {"app": b"app"})
    return {name: sha256_of(path) for name, path in programs.items()}


def without_go(folder: Path) -> dict[str, str]:
    """Return a PATH with the system's programs except Go, and a GOROOT that breaks a Go beside Python."""
    folder.mkdir()
    programs = {path.name: path for name in ("sbin", "bin") for path in Path("/usr", name).iterdir()}
    for name in programs.keys() - {"go"}:
        (folder / name).symlink_to(programs[name])
    return {"PATH": str(folder), "GOROOT": "/nonexistent"}


def test_releases_become_a_verified_iso_without_go(binaries: Path, module_path: Path) -> None:
    project = copy_project(module_path / "project")
    host = BuildHost(project, "ha")
    host.file.write_text(host.file.read_text() + ALL_COMPONENTS + f"versions: {PATCHED}\n")
    package(host.file.with_name("app.tgz"), job("app", IMAGE))
    with release_hosts(module_path / "hosts") as hosts:
        published = publish_all(hosts, binaries, module_path)
        hosts.pin(project.root / COMPONENTS.relative_to(ROOT))
        forget_components(project, "ha", set(published.values()))
        environment = hosts.environment | without_go(module_path / "bin")

        hosts.faults["dl.k8s.io"] = status(503)
        assert "dl.k8s.io answered 503" in host.doit("binaries", fails=True, **environment)
        assert not project.lock("ha").section("components")

        hosts.faults.clear()
        host.doit("node:control-1", fails=False, **environment)
    assert "intact" in host.doit("verify", str(host.build / "seeds/control-1.iso"), fails=False, **environment)

    files = read_fetched(host.build / "binaries/amd64.json")
    assert {file.name: file.sha256 for file in files if file.name != definitions.NAME} == published
    assert {(file.origin.component, file.origin.version) for file in files} >= PATCHED.items()
    assert {file.origin.source for file in files} == {"release"}
    assert project.lock("ha").section("images") == {"pause amd64": "release"}
    from_modules = new_run(module_path).choices.section("definitions")
    assert project.lock("ha").section("definitions") == from_modules, "both sources must give the same bytes"
    assert {urlsplit(url).netloc for url, _ in hosts.requests} >= {*CDNS.values(), "auth.docker.io"}
