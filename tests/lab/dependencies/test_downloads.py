"""Boot a machine whose components were downloaded, with a kubelet and a containerd that are linked like upstream's."""

from collections.abc import Mapping
from pathlib import Path, PurePosixPath

import pytest

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import COMPONENTS, load_components
from nodebake.builder.sources.debian import packages
from nodebake.builder.util.hashing import sha256_of
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.conftest import REMEMBERED, ROOT
from tests.lab.dependencies import dynamic_binaries
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import Baker, power_on, report, switched_on, wait_healthy, wait_settled
from tests.support import samples
from tests.support.cache import TEST_CACHE
from tests.support.dependencies.release_hosts import ReleaseHosts, forget_components, release_hosts

CLUSTER = "single"
PAUSE = f"registry.k8s.io/pause:{load_components()['pause'].version}"
SYSTEM_LIBRARIES = PurePosixPath("/usr/lib/x86_64-linux-gnu")


def test_downloaded_and_dynamically_linked_binaries_run_pods(bake: Baker, binaries: Path) -> None:
    programs = {path.name: path for path in binaries.iterdir()} | dynamic_binaries.obtain()
    build_from_releases(bake, programs)
    with switched_on(bake, CLUSTER) as lab:
        wait_settled(lab, power_on(lab))
        machine = lab.machine("only")
        wait_healthy(machine)
        check_process(machine, "kubelet", programs["kubelet"], *dynamic_binaries.OLD_LIBRARIES)
        check_process(machine, "containerd", programs["containerd"])
        assert PAUSE in machine.run("/opt/nodebake/current/bin/ctr -n k8s.io containers list").stdout


def build_from_releases(bake: Baker, programs: Mapping[str, Path]) -> None:
    """Build with the default source. The kubelet has a setting, so that the build host runs it too."""
    project = bake.project
    bake.write(CLUSTER, "kubelet: {config: {containerLogMaxFiles: 3}}")
    forget_components(project, CLUSTER, set(map(sha256_of, programs.values())))
    with release_hosts(project.root / "build/hosts") as hosts, pytest.MonkeyPatch.context() as patch:
        publish(hosts, programs)
        hosts.pin(project.root / COMPONENTS.relative_to(ROOT))
        for name, value in hosts.environment.items():
            patch.setenv(name, value)
        bake.run(CLUSTER)
    assert {entry["source"] for entry in project.lock(CLUSTER).section("components").values()} == {"release"}


def publish(hosts: ReleaseHosts, programs: Mapping[str, Path]) -> None:
    """Publish the programs as the releases that a build asks for. Debian's catatonit stands in for pause."""
    for name, component in load_components().items():
        if files := {file: programs[file] for file in component.files if file in programs}:
            hosts.publish(name, (component.released or component).version, files, ["amd64"])
    host = BuildHost(build=TEST_CACHE, progress=Lines(), choices=StateFile(REMEMBERED))
    catatonit = packages.static_program("catatonit", "catatonit", "amd64", host, samples.ha())
    hosts.add_image(PAUSE, {"pause": catatonit.path}, Entrypoint=["/pause", "-P"], User="65535:65535")


def check_process(machine: Machine, unit: str, program: Path, *more_libraries: str) -> None:
    """Assert that a unit runs this program, on the system's glibc and not on the payload's."""
    process = machine.run(f"systemctl show --value -p MainPID {unit}").stdout.strip()
    assert machine.run(f"sha256sum /proc/{process}/exe").stdout.split()[0] == sha256_of(program)
    mappings = machine.run(f"cat /proc/{process}/maps").stdout.split()
    libraries = {PurePosixPath(word) for word in mappings if ".so" in PurePosixPath(word).suffixes}
    report(f"{unit} has loaded {', '.join(sorted(map(str, libraries)))}")
    assert {library.name for library in libraries} >= {"ld-linux-x86-64.so.2", "libc.so.6", *more_libraries}
    assert {library.parent for library in libraries} == {SYSTEM_LIBRARIES}
