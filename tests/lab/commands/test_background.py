"""Tests of `doit lab` from an operator's view."""

import gzip
import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.lab import background, host
from nodebake.builder.lab.host import LabError, wait
from tests.conftest import Project, copy_project
from tests.lab.harness import workload
from tests.lab.harness.outside import Host
from tests.support.builder.cluster_files import merged
from tests.support.security import stores

CLUSTER = """\
apiVersion: nodebake/v1
name: trial
machineNetwork: {subnet: 192.168.10.0/24}
nodes:
  - {name: only, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
"""


def test_unsupported_architectures_are_reported(tmp_path: Path) -> None:
    (tmp_path / "arm.yaml").write_text(CLUSTER.replace("role:", "arch: arm64, role:", 1))
    cluster = validation.load(tmp_path / "arm.yaml", now=datetime.now(UTC))
    with pytest.raises(LabError, match=r"supports only amd64, not only \(arm64\)"):
        background.check(cluster, None)


@dataclass(frozen=True)
class Outside(Project):
    """A project whose doit runs in a separate network namespace instead of the host's."""

    host: Host

    def command(self, *words: str) -> list[str]:
        return self.host.command(*super().command(*words))


@dataclass(frozen=True)
class Trial:
    """A project with a cluster file, and its lab."""

    project: Outside
    name: str = "trial"

    @property
    def folder(self) -> Path:
        return self.project.root / "build" / self.name / "lab"

    def doit(self, *words: str, fails: bool = False, **environment: str) -> str:
        output = self.project.doit(*words, self.cluster, fails=fails, **environment).stdout
        assert "Traceback" not in output
        return output

    @property
    def cluster(self) -> str:
        return f"cluster=recipes/clusters/{self.name}.yaml"

    def kubectl(self, *words: str, stdin: str | None = None) -> str:
        return self.run("kubectl", f"--kubeconfig={self.folder}/kubeconfig", *words, stdin=stdin)

    def run(self, command: str, *words: str, stdin: str | None = None) -> str:
        """Run a command of the lab's folder."""
        return host.run(self.command(command, *words), stdin=stdin, timeout=90).stdout

    def command(self, command: str, *words: str) -> list[str]:
        return self.project.host.command(f"{self.folder}/{command}", *words)

    def start(self) -> subprocess.Popen[str]:
        """Start `doit lab` as a shell does, and return when the machine has been switched on."""
        process = subprocess.Popen(
            ["env", "--default-signal=INT", *self.project.command("lab", self.cluster)],
            cwd=self.project.root,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        assert process.stdout is not None
        assert any("only: booting" in line for line in process.stdout)
        return process

    def processes(self) -> list[str]:
        """Return the command lines of all processes of this lab."""
        lines = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                line = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
            except FileNotFoundError, ProcessLookupError:
                continue
            if "nodebake.builder.lab.background" in line and str(self.folder.parent) in line:
                lines.append(line)
        return lines


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Trial]:
    project = copy_project(tmp_path_factory.mktemp("trial"))
    (project.clusters / "trial.yaml").write_text(CLUSTER)
    project.remember("trial")
    outside = Host()
    operator = Trial(Outside(project.root, outside))
    yield operator
    operator.doit("lab:down")
    outside.close()


def test_missing_images_are_reported_before_the_build(operator: Trial, tmp_path: Path) -> None:
    seeds = operator.folder.parent / "seeds"
    shutil.rmtree(seeds, ignore_errors=True)  # another test may have built them
    assert "this directory does not exist" in operator.doit("lab", f"images={tmp_path}/none", fails=True)
    output = operator.doit("lab", f"images={tmp_path}", fails=True)
    assert "this directory has no image archives" in output and "\n  -> " in output
    assert not seeds.exists()


def test_files_written_under_sudo_belong_to_the_user(operator: Trial) -> None:
    """Under sudo, files belong to the user who runs sudo, and root can open that user's secret store.

    Without sudo, root is refused.
    """
    root = operator.project.root
    store = operator.project.clusters / "trial.yaml.secrets"
    lock = operator.project.lock("trial").path
    under_sudo = partial(operator.doit, "admin", SUDO_UID="4711", SUDO_GID="4712")
    under_sudo()
    assert (store / "secrets.tar.age").stat().st_uid == 0, "the project does not belong to the user yet"
    assert stores.key_of(store).stat().st_uid == 4711
    for path in (root, operator.project.clusters):
        os.chown(path, 4711, 4712)
    for _ in range(2):
        under_sudo()
        for path in (operator.folder.parent / ".state.db", root / "build", lock, store, *store.iterdir()):
            assert (path.stat().st_uid, path.stat().st_gid) == (4711, 4712), path
    assert "belongs to user 4711" in operator.doit("admin", fails=True)
    for path in (root, operator.project.clusters, root / "build", lock, store, *store.rglob("*")):
        os.chown(path, 0, 0)


def test_the_lab_needs_root(operator: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    cluster = validation.load(operator.project.clusters / "trial.yaml", now=datetime.now(UTC))
    with pytest.raises(LabError, match="needs root") as error:
        background.up(operator.folder.parent, cluster, Path("os.img"), None)
    assert error.value.remedy == "run this command with sudo"


def test_a_lab_starts_after_an_interrupted_and_a_killed_one(operator: Trial, tmp_path: Path) -> None:
    """Interrupt a starting lab by Ctrl-C, and kill the next one by SIGKILL. Then start a lab with additional images.

    While it runs, a second lab is refused. `doit lab:down` ends it, and also succeeds if there is no lab.
    """
    # Bake first, because this may need the host's network.
    Project(operator.project.root).doit("node", "admin", operator.cluster)
    interrupted = operator.start()
    os.killpg(interrupted.pid, signal.SIGINT)
    output, _ = interrupted.communicate(timeout=60)
    assert interrupted.returncode == 130 and "The lab has stopped." in output and "Traceback" not in output
    assert operator.processes() == []

    killed = operator.start()
    os.kill(int((operator.folder / "pid").read_text()), signal.SIGKILL)
    output, _ = killed.communicate(timeout=60)
    assert killed.returncode != 0 and "cannot boot the cluster: the lab has stopped" in output
    assert operator.processes() == []

    (tmp_path / "busybox.tar.gz").write_bytes(gzip.compress(workload.archive(tmp_path / "busybox").read_bytes(), 1))
    output = operator.doit("lab", f"images={tmp_path}")
    assert "only: booting (" in output and "only: Ready (" in output and "loading busybox.tar.gz on only" in output
    assert re.search(r"only +Ready +control-plane", output), "the output of kubectl get nodes is missing"
    assert (operator.folder / "kubeconfig").stat().st_mode & 0o777 == 0o600

    output = operator.doit("lab", fails=True)
    assert "is already running" in output and "doit lab:down" in output

    spec = workload.pod("echo loaded; busybox sleep 600", tolerations=[{"operator": "Exists"}])
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "mine"}, "spec": spec}
    operator.kubectl("apply", "-f", "-", stdin=json.dumps(pod))
    operator.kubectl("wait", "--for=condition=Ready", "--timeout=60s", "pod/mine")
    assert operator.kubectl("logs", "mine") == "loaded\n"
    assert operator.kubectl("exec", "mine", "--", "busybox", "echo", "hello") == "hello\n"

    workload.archive(tmp_path / "later.tar", name="lab.local/later:1")
    operator.run("load", f"{tmp_path}/later.tar")
    assert "lab.local/later" in operator.run("shell", "only", "crictl", "images")
    assert operator.run("run", "kubectl", "get", "nodes", "-o", "name") == "node/only\nnode/worker-1\n"
    assert operator.project.host.connect("192.168.10.11", 6443) == "connected\n"

    reboot_all_machines(operator)

    assert "The lab has stopped." in operator.doit("lab:down")
    assert operator.processes() == [] and not (operator.folder / "kubeconfig").exists()
    assert "This cluster has no running lab." in operator.doit("lab:down")
    shutil.rmtree(tmp_path)


def test_the_image_stands_in_for_a_sites_own_linux(operator: Trial) -> None:
    project = operator.project
    cluster = "cluster=recipes/clusters/own.yaml"
    one_machine = CLUSTER.replace("trial", "own").partition("  - {name: worker-1")[0]
    (project.clusters / "own.yaml").write_text(merged(one_machine, "operatingSystem: {type: none}"))
    online = Project(project.root)  # builds may need the host's network
    online.doit("os", operator.cluster)
    project.share_choices("trial")
    project.remember("own")
    online.doit("node", "admin", cluster)
    try:
        assert "only: Ready (" in project.doit("lab", cluster).stdout
    finally:
        project.doit("lab:down", cluster)


def reboot_all_machines(operator: Trial) -> None:
    """Reboot the machines at the same time. The lab must start them again, with their disks.

    One reboot is forced from a shell that stays open. The reboot must end that shell.
    """
    machines = ("only", "worker-1")
    for name in machines:
        operator.run("shell", name, "touch", "/root/kept", "/run/before-reboot")
    operator.run("shell", "worker-1", "systemd-run", "--on-active=2", "systemctl", "reboot")
    open_shell = operator.command("shell", "only", "sh", "-c", "systemctl reboot --force; sleep infinity")
    subprocess.run(open_shell, check=False, timeout=180)
    has_rebooted = "test -e /root/kept && test ! -e /run/before-reboot && hostname"
    for name in machines:
        output = wait(partial(operator.run, "shell", name, "sh", "-c", has_rebooted), 180, f"{name} has rebooted")
        assert output == f"{name}\n"
