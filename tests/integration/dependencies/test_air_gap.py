"""Follow the page "Build inside the air gap" as a new user without a network and without Go, one month later."""

import json
import os
import pwd
import re
import shlex
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml
from debian.debian_support import Version

from nodebake.builder.formats.update_directory import files_of
from nodebake.builder.site import lock_file
from nodebake.builder.sources.debian.versions import debian_versions
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol import os_image
from nodebake.protocol.artifacts.archive import read_manifest
from nodebake.protocol.artifacts.manifest import parse
from tests.conftest import REMEMBERED, copy_project
from tests.support import upstream
from tests.support.applications import charts
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import last_bundle
from tests.support.cache import DOWNLOADS
from tests.support.manual import runbook

pytestmark = [pytest.mark.built, pytest.mark.long, pytest.mark.needs("root", "faketime")]
STEPS = {step.number: step for step in runbook.steps("build-inside-the-air-gap")}
UID = max(user.pw_uid for user in pwd.getpwall() if user.pw_uid < 60000) + 1000
PASSWORD = "password-of-the-connected-host"
CHART = "helmCharts: [{name: podinfo, namespace: default, repo: 'https://charts.example', chart: podinfo, version: %s}]"
WORKER = "pools: [{name: worker, role: worker, count: 1, firstAddress: 192.168.10.21, arch: %s}]"
# The account exists only in this mount namespace. The network namespace has only loopback.
LOG_IN = f"""
ip link set lo up
mount --bind passwd /etc/passwd
mount --bind . /home
for go in /usr/bin/go /usr/local/bin/go /usr/local/go/bin/go; do [ ! -e $go ] || mount --bind /dev/null $go; done
cd /home/newcomer/fra1
exec setpriv --reuid={UID} --regid={UID} --clear-groups env -i HOME=/home/newcomer PATH=/usr/local/bin:/usr/bin:/bin \
  NO_FAKE_STAT=1 faketime -m -f +31d bash -ec "$0"
"""


@dataclass
class Host:
    """A site, and the command that starts a shell there from `folder`."""

    site: Path
    folder: Path
    shell: list[str]

    @property
    def file(self) -> Path:
        return self.site / "fra1.yaml"

    def run(self, commands: str, *, fails: bool = False) -> str:
        done = subprocess.run(
            [*self.shell, commands],
            cwd=self.folder,
            input="",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        print(time.strftime("%X $"), commands.strip(), done.stdout, sep="\n", flush=True)
        assert bool(done.returncode) == fails and "Traceback" not in done.stdout, done.stdout
        return done.stdout

    def doit(self, words: str, *, fails: bool = False) -> str:
        return self.run(f".venv/bin/doit {words}", fails=fails)

    def step(self, number: int, file: str = "", digest: str = "", *, extra: str = "", fails: bool = False) -> str:
        commands = STEPS[number].commands.replace("FILE", file).replace("DIGEST", digest).strip()
        output = self.run(f"{commands} {extra}", fails=fails)
        assert all((text in output) != fails for text in STEPS[number].promised)
        return output


@pytest.fixture
def outside(warm_cache: None, module_path: Path) -> Host:
    """A site with the cached components, Debian's real archive, and a mirror with Helm and podinfo's charts."""
    project = copy_project(module_path / "checkout")
    mirror = module_path / "mirror"
    charts.publish_helm(project, mirror)
    repository = mirror / "charts.example"
    repository.mkdir()
    for version in ("6.9.1", "6.9.2"):
        shutil.copy(upstream.file(f"charts/podinfo-{version}.tgz"), repository)
        charts.publish_image(mirror, f"ghcr.io/stefanprodan/podinfo:{version}", f"layer of {version}".encode())
    subprocess.run([upstream.helm(), "repo", "index", repository], check=True)
    site = module_path / "fra1"
    doit = site / ".venv/bin/doit"
    doit.parent.mkdir(parents=True)
    doit.write_text(f'#!/bin/sh\nexec {shlex.join(project.command())} "$@"\n')
    doit.chmod(0o755)
    host = Host(site, site, ["bash", "-ec"])
    host.doit("new . subnet=192.168.10.0/24 interface=eno1 controlPlanes=1 workers=0")
    (site / "build").mkdir()
    (site / "build/downloads").symlink_to(DOWNLOADS)
    lock_file.beside(host.file).update({name: StateFile(REMEMBERED).section(name) for name in ("components", "images")})
    edit(host.file, "media: {type: thin}", CHART % "6.9.1")
    for folder in (site, project.clusters):
        (folder / "password").write_text(PASSWORD)
    host.run("echo /password >>.gitignore")
    edit(host.file, "downloads: {hosts: [{host: ghcr.io, username: robot, passwordFile: password}]}")
    return host


@pytest.fixture
def inside(module_path: Path) -> Host:
    homes = module_path / "home"
    site = homes / "newcomer/fra1"
    site.mkdir(parents=True)
    for folder in (site, site.parent):
        os.chown(folder, UID, UID)
    (homes / "passwd").write_text(f"root:x:0:0::/root:/bin/sh\nnewcomer:x:{UID}:{UID}::/home/newcomer:/bin/bash\n")
    host = Host(site, homes, ["unshare", "--net", "--mount", "sh", "-ec", LOG_IN])
    assert host.run("whoami; ls -A ~; tail -n +2 /proc/net/route").split() == ["newcomer", "fra1"]
    assert float(host.run("python3 -c 'import time; print(time.time())'")) > time.time() + 30 * 86400
    host.run("go version", fails=True)
    return host


def carry(outside: Host, inside: Host, name: str, arguments: str = "") -> tuple[str, str]:
    """Export, and move the file. Return its path on the inside host, and the printed digest."""
    output = outside.step(2, extra=f"mirror=../mirror {arguments}")
    assert {path.name for path in outside.site.glob("fra1*")} == {"fra1.yaml", "fra1.lock"}, "no ID and no secret store"
    export = next(outside.site.glob("build/fra1-export*.tar")).rename(inside.site.parent / name)
    assert subprocess.run(["grep", "-qF", PASSWORD, export]).returncode == 1
    os.chown(export, UID, UID)
    return f"/home/newcomer/{name}", output.split()[-1]


def test_a_new_user_builds_and_updates_a_cluster_from_exports(outside: Host, inside: Host) -> None:
    # Without the security archive, the first export has really older packages.
    cluster_file = outside.file.read_text()
    edit(outside.file, "downloads: {debianSecurityMirror: 'http://localhost:1/debian-security'}")
    first = carry(outside, inside, "first.tar", "accept=securityIndex")
    outside.file.write_text(cluster_file)

    inside.step(4, first[0], "0" * 64, fails=True)
    assert list(inside.site.iterdir()) == [], "nothing is unpacked from a file with another digest"
    inside.step(4, *first)
    inside.step(5)
    inside.file.write_text(cluster_file)
    inside.step(7, *first)
    inside.run(f"rm {first[0]}")
    inside.step(8)
    old = debian_versions(lock_file.beside(inside.file), "")

    [control_plane] = yaml.safe_load(inside.file.read_text())["nodes"]
    edit(inside.file, f"nodes: {[control_plane | {'taints': []}]}")
    edit(inside.file, WORKER % "amd64")  # the connected host's file has no machine of this role
    run_every_task(inside)
    check_missing_software(inside)

    edit(outside.file, CHART % "6.9.2")
    second = carry(outside, inside, "second.tar", f"os=current accept=securityIndex base={first[1]}")  # mirrors may lag
    inside.step(10, *second)
    inside.run(f"rm {second[0]}")
    edit(inside.file, CHART % "6.9.2")
    assert "old-security-index:missing" not in inside.step(12)

    new = debian_versions(lock_file.beside(inside.file), "")
    newer = {new[name] for name in old.keys() & new.keys() if Version(new[name]) > Version(old[name])}
    built = inside.site / "build/fra1"
    system = json.loads((built / "os/amd64.cdx.json").read_text())
    assert newer & {component.get("version") for component in system["components"]}
    bundle = last_bundle(built)
    inside.doit(f"verify build/updates/{bundle.name}")
    assert subprocess.run(["grep", "-qF", "layer of 6.9.2", *files_of(bundle)]).returncode == 0
    with bundle.open("rb") as file:
        assert [part for part in parse(read_manifest(file)).parts if part.name.endswith(os_image.IMAGE)]


def run_every_task(inside: Host) -> None:
    tasks = set(re.findall(r"^[a-z:]+", inside.doit("list"), re.MULTILINE))
    assert tasks > {"charts", "disk", "lab", "node", "update"}
    inside.doit(" ".join(sorted(tasks - {"lab", "lab:down"})))
    assert "root" in inside.doit("lab", fails=True)
    inside.doit("verify build/fra1/seeds/worker-1.iso")
    assert "skipped" not in inside.doit("validate")
    for command in ("info", "diff --exit-code", "rekey worker-1", "clean disk"):
        inside.doit(command)


def check_missing_software(inside: Host) -> None:
    cluster_file = inside.file.read_text()
    for change, task, name in (
        (WORKER % "arm64", "packages", "arm64"),
        (CHART % "6.9.2", "charts", "charts.example"),
        ("images: ['registry.example/app:1']", "images", "registry.example"),
        ("operatingSystem: {extraPackages: [tree]}", "os", "Debian packages"),
    ):
        edit(inside.file, change)
        output = inside.doit(task, fails=True)
        assert re.search(f"{name}.*this site directory downloads nothing", output) and "run doit export" in output
        inside.file.write_text(cluster_file)
