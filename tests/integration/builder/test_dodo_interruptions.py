"""Test interrupted, parallel and simultaneous builds, and other cases that pack a payload again and again."""

import fcntl
import os
import pty
import re
import shutil
import signal
import struct
import subprocess
import termios
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from nodebake.builder.sources.cache import Cache
from tests.conftest import Project, copy_project
from tests.support.builder.artifacts import layer_files
from tests.support.builder.doit_runs import BuildHost, add_cluster, edited, tasks_in

APART = """\
apiVersion: nodebake/v1
name: apart
operatingSystem: {type: none}
kubernetes: {loadBalancer: nodes, virtualIP: 192.168.10.9}
machineNetwork: {subnet: 192.168.10.0/24, interface: eth0}
nodes:
  - {name: balancer-1, role: load-balancer, address: 192.168.10.31}
  - {name: control-1, role: control-plane, address: 192.168.10.11}
"""
MANY = """\
apiVersion: nodebake/v1
name: many
media: {type: thin}
machineNetwork: {subnet: 192.168.10.0/24, interface: eth0}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11}
pools:
  - {name: worker, role: worker, count: 60, firstAddress: 192.168.10.21}
"""

pytestmark = [pytest.mark.built, pytest.mark.gate]


@pytest.fixture(scope="module")
def project(warm_cache: None, module_path: Path) -> Iterator[Project]:
    """A project whose cache has its own temporary files, and can forget layers without disturbing other tests."""
    project = copy_project(module_path)
    downloads = project.root / "build/downloads"
    shared = Cache(downloads.resolve())
    downloads.unlink()
    downloads.mkdir()
    with shared.temporary_folder() as temporary:
        for path in shared.root.iterdir():
            if path.name == "derived":
                shutil.copytree(path, downloads / path.name, ignore=shutil.ignore_patterns(".*"))
            else:
                (downloads / path.name).symlink_to(temporary if path.name == "temp" else path)
        yield project


def notes_of_layer(apart: BuildHost) -> list[str]:
    """Return the files without which the load balancer's largest layer is packed again."""
    digest = layer_files(apart.build, "load-balancer")["debian"].name
    return [str(path) for path in apart.build.glob("../downloads/derived/*") if digest in path.read_text()]


@pytest.fixture(scope="module")
def apart(project: Project) -> BuildHost:
    """The machine balancer-1 with full media. Its payload is the smallest."""
    build_host = add_cluster(project, "apart", APART)
    build_host.doit("node:balancer-1")
    project.share_choices("apart")
    return build_host


@pytest.fixture(scope="module")
def many(project: Project) -> BuildHost:
    """A cluster with so many machines that doit builds them in parallel."""
    build_host = add_cluster(project, "many", MANY)
    build_host.doit("node")
    return build_host


# ---- interruptions --------------------------------------------------------------------------------------------------


def stopped_build(
    build_host: BuildHost, task: str, deleted: Iterable[str], is_midway: Callable[[], bool]
) -> subprocess.Popen[str]:
    """Start a build, and return it with all its processes stopped at a moment when is_midway() is true.

    On a busy computer, the build may pass that moment before it stops. Then it runs to its end, and is repeated.

    deleted: artifacts that are deleted before each attempt
    """
    for _ in range(10):
        for name in deleted:
            (build_host.build / name).unlink(missing_ok=True)
        process = build_host.start(task)
        while process.poll() is None and not is_midway():
            time.sleep(0.001)
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            if is_midway():
                return process
            os.killpg(process.pid, signal.SIGCONT)
        output = build_host.finish(process)
        assert process.returncode == 0, output
    pytest.fail("the build was never seen at the expected moment")


def interrupt(build_host: BuildHost, pattern: str, deleted: list[str], number: signal.Signals) -> tuple[int, str]:
    """Run `doit node:balancer-1`, and send the signal to its group while a file of this pattern has over a megabyte.

    Return the exit code and the output.
    """

    def is_writing() -> bool:
        with suppress(FileNotFoundError):
            return any(path.stat().st_size > 1 << 20 for path in build_host.build.glob(pattern))
        return False

    process = stopped_build(build_host, "node:balancer-1", deleted, is_writing)
    os.killpg(process.pid, number)
    os.killpg(process.pid, signal.SIGCONT)
    output = build_host.finish(process)
    return process.returncode, output


# The temporary file to wait for, the artifacts to delete first, and the tasks that are left after the interruption.
MOMENTS = {
    "payload": (
        "../downloads/temp/*/.debian.img.*",
        ["payloads/load-balancer-amd64.json", "nodes/balancer-1.tar"],
        {"payload:load-balancer-amd64", "node:balancer-1"},
    ),
    "node": ("nodes/.balancer-1.tar.*", ["nodes/balancer-1.tar", "seeds/balancer-1.iso"], {"node:balancer-1"}),
    "seed": ("seeds/.balancer-1.iso.*", ["seeds/balancer-1.iso"], {"node:balancer-1"}),
}


@pytest.mark.parametrize(
    ("moment", "number"),
    [
        ("payload", signal.SIGINT),
        ("payload", signal.SIGKILL),
        ("node", signal.SIGTERM),
        ("node", signal.SIGKILL),
        ("seed", signal.SIGTERM),
        ("seed", signal.SIGKILL),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_the_next_run_continues_after_an_interruption(apart: BuildHost, moment: str, number: signal.Signals) -> None:
    partial_file, deleted, expected_tasks = MOMENTS[moment]
    if moment == "payload":
        deleted = [*deleted, *notes_of_layer(apart)]
    before = apart.digests()
    code, output = interrupt(apart, partial_file, deleted, number)
    assert code == (-9 if number == signal.SIGKILL else 130), output
    assert "Traceback" not in output
    assert not (apart.build / deleted[0]).exists(), "an unfinished file must not have the final name"
    if number != signal.SIGKILL:
        assert "Run the command again to continue" in output
        assert not list(apart.build.glob("*/.*")), "temporary files are removed"
    assert tasks_in(apart.doit("node:balancer-1")) == expected_tasks
    assert apart.digests() == before
    assert not list(apart.build.glob("*/.*")), "the next run removes temporary files of a killed one"


def delete_machines(build_host: BuildHost) -> dict[str, str]:
    """Delete the machines' artifacts, and return the digests that all artifacts had."""
    before = build_host.digests()
    for kind in ("nodes", "seeds"):
        shutil.rmtree(build_host.build / kind)
    return before


def test_parallel_and_serial_builds_give_the_same_bytes(many: BuildHost) -> None:
    before = delete_machines(many)
    assert len(tasks_in(many.doit("node"))) == 61
    assert many.digests() == before
    lines = {f"{digest}  {name}" for name, digest in before.items() if not name.endswith(".json")}
    assert lines <= set((many.build / "SHA256SUMS").read_text().splitlines())
    delete_machines(many)
    command = ["taskset", "--cpu-list", "0", *many.project.command("node", f"cluster={many.file}")]
    subprocess.run(command, cwd=many.project.root, check=True, capture_output=True)
    assert many.digests() == before


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
def test_the_next_run_continues_after_an_interrupted_parallel_build(many: BuildHost, number: signal.Signals) -> None:
    before = many.digests()
    deleted = [name for name in before if not name.startswith("payloads/")]
    process = stopped_build(many, "node", deleted, lambda: 10 <= len(list(many.build.glob("seeds/*.iso"))) < 25)
    process.send_signal(number)  # only to the main process, as a service manager does
    os.killpg(process.pid, signal.SIGCONT)
    output = many.finish(process)
    assert process.returncode == (-9 if number == signal.SIGKILL else 130), output
    assert "Traceback" not in output
    finished = {name: digest for name, digest in many.digests().items() if "/." not in name}
    assert 0 < len(finished) < len(before) and finished.items() <= before.items()
    if number != signal.SIGKILL:
        assert "Run the command again to continue" in output
        assert not list(many.build.glob("*/.*")), "temporary files are removed"
    assert "Another build" not in (output := many.doit("node")), "a process of the killed run still holds the lock"
    assert len(tasks_in(output)) < 61 or number == signal.SIGKILL
    assert many.digests() == before
    assert not list(many.build.glob("*/.*"))


def test_an_interrupted_task_runs_again_even_if_its_inputs_are_restored(apart: BuildHost) -> None:
    """The build is killed between tarball and ISO. The tarball has the edited input, and the ISO the original one."""
    before = apart.digests()
    history = apart.file.with_suffix(".history")
    generations = history.read_bytes()
    with edited(apart.file, lambda text: text.replace("192.168.10.31}", "192.168.10.31, serial: CUT}")):
        code, output = interrupt(apart, "seeds/.balancer-1.iso.*", ["nodes/balancer-1.tar"], signal.SIGKILL)
    history.write_bytes(generations)  # an input too: otherwise the restored file is a further generation
    assert code == -9, output
    assert (apart.build / "seeds/balancer-1.iso").exists()
    assert tasks_in(apart.doit("node:balancer-1", "accept=history")) == {"node:balancer-1"}
    assert apart.digests() == before


def test_a_second_build_waits_for_the_first(apart: BuildHost) -> None:
    before = apart.digests()
    for name in before:
        if "balancer" in name:
            (apart.build / name).unlink()
    processes = [apart.start("node:balancer-1"), apart.start("node:balancer-1")]
    outputs = [apart.finish(process) for process in processes]
    assert [process.returncode for process in processes] == [0, 0], outputs
    first, second = sorted(outputs, key=lambda output: "Another build is running" in output)
    assert "Another build is running" in second and "Another build is running" not in first
    assert (len(tasks_in(first)), len(tasks_in(second))) == (2, 0)
    assert apart.digests() == before


# ---- progress -------------------------------------------------------------------------------------------------------


def on_a_terminal(build_host: BuildHost, **environment: str) -> str:
    """Run `doit node:balancer-1` on a terminal with 100 columns, and return its output."""
    leader, follower = pty.openpty()
    fcntl.ioctl(follower, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 100, 0, 0))
    process = subprocess.Popen(
        build_host.project.command("node:balancer-1", f"cluster={build_host.file}"),
        cwd=build_host.project.root,
        stdin=follower,
        stdout=follower,
        stderr=follower,
        env={**{k: v for k, v in os.environ.items() if k != "NO_COLOR"}, "TERM": "xterm-256color", **environment},
    )
    os.close(follower)
    output = b""
    with suppress(OSError):  # EIO: the other end is closed
        while data := os.read(leader, 1 << 16):
            output += data
    os.close(leader)
    assert process.wait() == 0, output
    return output.decode()


COLOUR = re.compile(r"\x1b\[(?:\d+;)*(?:3[0-7]|9[0-7]|38;[\d;]+)m")


def test_a_terminal_shows_a_progress_bar(apart: BuildHost) -> None:
    def forget_layer() -> None:
        for name in [*notes_of_layer(apart), "payloads/load-balancer-amd64.json"]:
            (apart.build / name).unlink()

    forget_layer()
    output = on_a_terminal(apart)
    assert len(set(re.findall(r"pack the layer debian.*?([\d.]+ MB) of [\d.]+ MB", output))) > 1, (
        "the progress does not change"
    )
    assert COLOUR.search(output)
    forget_layer()
    assert not COLOUR.search(on_a_terminal(apart, NO_COLOR="1"))


# ---- overlays --------------------------------------------------------------------------------------------------------


def test_changed_links_and_execute_bits_in_overlays_rebuild_payloads(apart: BuildHost, unsquashfs: list[str]) -> None:
    """A link's target counts, not the file there: the target is a path on the machine, not on the build host."""
    tree = apart.project.root / "overlays/load-balancer"
    link = tree / "etc/nodebake/zones.symlink"
    program = tree / "usr/local/bin/example"
    with ExitStack() as stack:
        stack.callback(apart.doit, "node:balancer-1")  # other tests need the original artifacts
        for path in (link, program):
            path.parent.mkdir(parents=True, exist_ok=True)
            stack.callback(path.unlink)
        link.write_text("/run/systemd\n")
        program.write_text("true\n")  # with #!, it would be executable in any case
        assert "payload:load-balancer-amd64" in tasks_in(apart.doit("payload:load-balancer-amd64"))
        assert tasks_in(apart.doit("payload:load-balancer-amd64")) == set()
        program.chmod(0o755)
        assert tasks_in(apart.doit("payload:load-balancer-amd64")) == {"payload:load-balancer-amd64"}
        link.write_text("/run/missing-on-the-build-host\n")
        assert tasks_in(apart.doit("payload:load-balancer-amd64")) == {"payload:load-balancer-amd64"}
        listing = subprocess.run(
            [*unsquashfs, "-lls", layer_files(apart.build, "load-balancer")["role"]], capture_output=True, text=True
        ).stdout
    assert re.search(r"-rwxr-xr-x .* squashfs-root/files/usr/local/bin/example$", listing, re.MULTILINE), listing
    assert "etc/nodebake/zones -> /run/missing-on-the-build-host" in listing
