"""A test's lab: containers or virtual machines of one built cluster, which the test powers on and off."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType

from nodebake.builder.lab.container import mount_image
from nodebake.builder.lab.host import LAB, Argument, wait
from nodebake.builder.lab.runs import isolated
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.sources.records import read_fetched
from nodebake.protocol import os_image
from tests.lab.harness.container import Container
from tests.lab.harness.machine import Machine
from tests.lab.harness.network import Switch
from tests.lab.harness.packet_filter import Stray

FAILED = LAB / "failed"
running: list[Lab] = []  # all labs of this process


class Lab:
    """The machines of one cluster. Use it as a context manager.

    All machines run in namespaces that end with this process. If the `with` block raises an exception, the machines'
    logs are kept, see keep_logs().

    Args:
        build: The folder of the built cluster, build/<cluster>.
        cluster: The cluster that was built there.
        kind: The class of the machines, for containers or virtual machines.
    """

    def __init__(self, build: Path, cluster: Cluster, kind: type[Machine] = Container) -> None:
        self.build = build.resolve()
        self.cluster = cluster
        self._kind = kind
        self.machines: dict[str, Machine] = {}  # by name; only those that machine() has created

    def __enter__(self) -> Lab:
        with ExitStack() as stack:
            self.folder, self.namespaces = stack.enter_context(isolated())
            if image := _built_image(self.build):
                mount_image(self.namespaces, image)
            self.switch = Switch(self.cluster, self.namespaces)
            running.append(self)
            stack.callback(running.remove, self)
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._stack:
            if kind is not None and issubclass(kind, Exception):
                test = os.environ.get("PYTEST_CURRENT_TEST", "lab").removesuffix(" (call)")
                print(f"The machines' logs are in {self.keep_logs(test)}", file=sys.stderr)

    def machine(self, name: str, kind: type[Machine] | None = None) -> Machine:
        """Return a machine of the cluster. The first call creates it: off, with an empty disk and its ISO in the drive.

        Args:
            name: The machine's name in the cluster file.
            kind: The class of a new machine, if it differs from the lab's.
        """
        if name not in self.machines:
            node = self.cluster.node(name)
            machine = (kind or self._kind)(node, self.folder / name, self.namespaces, self.switch)
            machine.insert(self.build / "seeds" / f"{name}.iso")
            if isinstance(machine, Container) and self.cluster.needs_passphrase(node):
                machine.drives.add_tarball(self.build / "nodes" / f"{name}.tar")
            self.machines[name] = machine
        return self.machines[name]

    def reinstall(self, name: str) -> Machine:
        """Replace the machine's disk by an empty one, and return the new machine.

        Raises:
            LabError: The machine is on.
        """
        self.machines[name].delete_disk()
        del self.machines[name]  # only now: if delete_disk() refuses, the lab keeps the machine
        return self.machine(name)

    def wait[Value](self, condition: Callable[[], Value], seconds: float, expected: str) -> Value:
        """Call wait() of host.py with the timeouts of this lab's machines."""
        return wait(condition, seconds * self._kind.timeout_factor, expected, self._kind.poll_interval)

    @property
    def payload_volume(self) -> Path:
        """The ISO with the payloads, for insert() into machines with thin media."""
        return self.build / "payloads" / "payloads.iso"

    @property
    def admin_conf(self) -> Path:
        """The kubeconfig of the first administrator."""
        return self.build / f"{self.cluster.admins[0]}.conf"

    def serve(self, folder: Path, port: int = 8080) -> str:
        """Serve a folder by HTTP on the machines' network until the lab ends, and return the URL."""
        address = next(iter(self.switch.addresses.values()))
        command: list[Argument] = [
            sys.executable,
            "-m",
            "http.server",
            "--bind",
            str(address),
            "--directory",
            folder,
            str(port),
        ]
        self.namespaces.start(command)
        self.namespaces.run(["sh", "-c", f"until ss -Hltn sport = {port} | grep -q .; do sleep 0.1; done"], timeout=10)
        return f"http://{address}:{port}/"

    def kubectl(
        self, *words: Argument, check: bool = True, stdin: str | None = None, timeout: float = 60
    ) -> subprocess.CompletedProcess[str]:
        """Run the built kubectl on the machines' network, with the first administrator's kubeconfig.

        kubectl talks to the first control plane that is on.

        Raises:
            LabError: kubectl exceeds the timeout, or it fails and `check` is set.
        """
        program = self.folder / "kubectl"
        if not program.exists():
            binaries = read_fetched(self.build / "binaries" / "amd64.json")
            shutil.copyfile(next(file.path for file in binaries if file.name == "kubectl"), program)
            program.chmod(0o755)
        home = f"HOME={self.folder}"  # kubectl writes its cache to the home directory
        running_planes = [
            node.name
            for node in self.cluster.control_planes
            if node.name in self.machines and self.machines[node.name].is_on
        ]
        context = [f"--context={self.cluster.name}-{running_planes[0]}"] if running_planes else []
        command = ["env", home, program, f"--kubeconfig={self.admin_conf}", *context, *words]
        return self.namespaces.run(command, check=check, stdin=stdin, timeout=timeout * self._kind.timeout_factor)

    def workstation(self, script: str) -> list[Argument]:
        """Return the command for `namespaces` that runs a script in the lab's folder, with kubectl and its plug-in."""
        self.kubectl("version", "--client")  # puts the program into the lab's folder
        setup = f"cd {self.folder}; export HOME=$PWD PATH=$PWD:{self.build}:$PATH KUBECONFIG={self.admin_conf}"
        return ["bash", "-eo", "pipefail", "-c", f"{setup}\n{script}"]

    def strays(self) -> list[Stray]:
        """Return the packets that the machines have sent so far to addresses outside of the cluster's networks."""
        return self.switch.strays()

    def keep_logs(self, test: str) -> Path:
        """Write all machines' logs to build/lab/failed/<test>/<cluster>, and return that folder."""
        target = FAILED / re.sub(r"[^\w.-]+", "-", test.rsplit("/", 1)[-1]).strip("-") / self.cluster.name
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(parents=True)
        if self.namespaces.is_running:
            for machine in self.machines.values():
                machine.keep_logs(target / machine.name)
            (target / "strays.log").write_text("".join(f"{stray}\n" for stray in self.strays()))
        return target


def _built_image(build: Path) -> Path | None:
    record = build / "os" / "amd64.json"
    if not record.exists():
        return None
    return next(file.path for file in read_fetched(record) if file.name == os_image.IMAGE)
