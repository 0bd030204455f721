"""Run the commands of the README's animation, and write their transcript for tests/tools/recording.py."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.lab.host import Argument
from nodebake.builder.site import lock_file
from nodebake.builder.util.statefile import StateFile
from tests.conftest import PINS, REMEMBERED, ROOT, remove_folder
from tests.lab.harness import workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, install, run_steps, wait_healthy
from tests.support.cache import DOWNLOADS
from tests.support.sites.git import commit, git
from tests.tools.recording import Command

TRANSCRIPT = ROOT / "build/recording.json"
CLUSTER_FILE = """\
apiVersion: nodebake/v1
name: demo
machineNetwork: {subnet: 192.168.10.0/24}
nodes: [{name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}]
addons: {networkPolicy: false, metricsServer: false, localStorage: false}
images: [busybox.tar]
helmCharts: [{name: shop, chart: shop, valuesFile: values.yaml}]
"""
CURL = "curl -s http://192.168.10.11:30080"
BEFORE = "The shop is closed"
AFTER = "The shop is open"


@dataclass
class Recorder:
    """A site's build host, and a workstation on the cluster's isolated network."""

    site: Path
    lab: Lab
    scene: str = ""
    commands: list[Command] = field(default_factory=list)

    def build_host(self, text: str) -> str:
        return self._record("build-host", text, ["env", f"--chdir={self.site}", "bash", "-c", text])

    def workstation(self, text: str) -> str:
        return self._record("air-gapped", text, self.lab.namespaces.command(self._in_air_gap(text)))

    def ask_the_shop(self, expected: str) -> None:
        """Wait until the Service leads to the right pod, and record one request."""
        curl = self._in_air_gap(f"{CURL} --max-time 3")
        self.lab.wait(lambda: expected in self.lab.namespaces.run(curl).stdout, BOOT, f"the answer is: {expected}")
        assert self.workstation(CURL) == f"{expected}\n"

    def _in_air_gap(self, text: str) -> list[Argument]:
        return self.lab.workstation(f"cd {self.site.parent}; export no_proxy='*'; {text}")

    def _record(self, computer: str, text: str, command: Sequence[Argument]) -> str:
        started = time.monotonic()
        output = run_and_confirm(command)
        seconds = round(time.monotonic() - started)
        for folder in (self.site.parent, ROOT, DOWNLOADS, DOWNLOADS.resolve()):
            output = re.sub(rf"(?<![\w/]){re.escape(str(folder))}\b", "[...]", output)
        output = re.sub(r"https?://(?!127\.|192\.168\.10\.)\S+", "[...]", output)  # a warning may name the mirror
        print(f"$ {text}\n{output}", flush=True)
        self.commands.append(Command(self.scene, computer, text, seconds, output.splitlines()))
        TRANSCRIPT.write_text(json.dumps(list(map(asdict, self.commands)), indent=1) + "\n")
        return output


def run_and_confirm(command: Sequence[Argument]) -> str:
    """Run a command, and answer its question with y. Return the output, with the answer as a terminal echoes it."""
    limited = ["timeout", str(2 * BOOT), *command]
    output = b""
    with subprocess.Popen(limited, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        assert process.stdin and process.stdout
        while chunk := os.read(process.stdout.fileno(), 4096):
            output += chunk
            if b"[y/N] " in output and not process.stdin.closed:
                process.stdin.write(b"y\n")
                process.stdin.close()
                output += b"y\n"
    assert process.returncode == 0, output.decode()
    return output.decode()


def create_site(site: Path) -> Path:
    """Create a site that uses the cached components, and return its cluster file."""
    (site / "build").mkdir(parents=True)
    (site / "build/downloads").symlink_to(DOWNLOADS)
    (site / ".venv").symlink_to(sys.prefix)
    answers = ["subnet=192.168.10.0/24", "interface=eth0", "controlPlanes=1", "workers=0"]
    subprocess.run([".venv/bin/doit", "new", ".", *answers], cwd=site, stdin=subprocess.DEVNULL, check=True)
    file = site / "demo.yaml"
    file.write_text(CLUSTER_FILE)
    lock_file.beside(file).update({section: StateFile(REMEMBERED).section(section) for section in PINS})
    workload.archive(site / "busybox.tar")
    with (site / ".gitignore").open("a") as ignored:
        ignored.write("/.venv\n/*.tar\n")
    shutil.copytree(Path(__file__).parents[1] / "charts/shop", site / "shop")
    (site / "values.yaml").write_text(f"message: {BEFORE}\nport: 8080\nhookExitCode: 0\n")
    return file


@pytest.fixture
def recorder(tmp_path: Path, warm_cache: None) -> Iterator[Recorder]:
    site = tmp_path / "demo"
    cluster = validation.load(create_site(site), now=datetime.now(UTC))
    subprocess.run([".venv/bin/doit"], cwd=site, check=True)
    git(site, "init")
    commit(site)
    with Lab(site / "build/demo", cluster) as lab:
        yield Recorder(site, lab)
    remove_folder(site / "build")


@pytest.mark.needs("curl", "sudo")
def test_a_change_is_rehearsed_carried_installed_and_rolled_back(recorder: Recorder) -> None:
    run_steps(recorder, install_the_cluster, edit, rehearse, carry, update, roll_back)


def install_the_cluster(recorder: Recorder) -> None:
    install(recorder.lab, "control-1")


def edit(recorder: Recorder) -> None:
    recorder.scene = "edit"
    recorder.ask_the_shop(BEFORE)
    recorder.build_host("sed -i s/closed/open/ values.yaml")
    assert AFTER in recorder.build_host("grep message values.yaml")


def rehearse(recorder: Recorder) -> None:
    recorder.scene = "rehearse"
    assert re.search(
        "ready +ready +ready +Deployment default/shop", recorder.build_host("sudo .venv/bin/doit rehearse")
    )


def carry(recorder: Recorder) -> None:
    recorder.scene = "carry"
    recorder.site.with_name("usb").mkdir()
    recorder.build_host(".venv/bin/doit update")
    recorder.build_host("cp -r build/updates/. ../usb/")
    recorder.workstation("ls usb/")


def update(recorder: Recorder) -> None:
    recorder.scene = "update"
    wait_healthy(recorder.lab.machine("control-1"))
    recorder.workstation("kubectl nodebake update usb/demo-update-2.tar")
    recorder.ask_the_shop(AFTER)


def roll_back(recorder: Recorder) -> None:
    recorder.scene = "roll back"
    recorder.workstation("kubectl nodebake update rollback")
    recorder.ask_the_shop(BEFORE)
