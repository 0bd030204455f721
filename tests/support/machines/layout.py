"""Write a machine's files to a temporary folder, and run the command lines of its systemd units there.

Absolute paths in files and command lines are changed to paths below the folder. The address 127.0.0.1 is changed to
another address of 127.0.0.0/8, to avoid port conflicts with other tests and other programs on the host.
"""

import errno
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from secrets import randbelow

from nodebake.builder.artifacts import served_images
from nodebake.builder.artifacts.node import content_users
from nodebake.builder.credentials import certificates, machine_certificates, store, tokens
from nodebake.builder.model.cluster import Cluster, Node, Role
from nodebake.builder.model.files import File
from nodebake.builder.render import objects, overlays
from nodebake.protocol.machine.restarts import ENVIRONMENT_FILES
from nodebake.protocol.paths import NODE_ENV, SETTINGS_ENV
from tests.support import samples

IMAGES = {"pause": "registry.k8s.io/pause:3.10.2", "coredns": "registry.k8s.io/coredns/coredns:v1.14.6"}
GENERATED = "2026-11-23T12:00:00Z"
INSTALL_BY = "2027-02-21T12:00:00Z"
_PATHS = re.compile(r"(?<![\w./@-])/(etc|var|run|usr/local)(?=/)")
ADVERTISED = "--advertise-address="
_BIN = "/opt/nodebake/current/bin/"


def payload(cluster: Cluster, role: Role) -> list[File]:
    """Return the files that all machines of a role have from the overlays: in the payload, and in the settings."""
    files = [*overlays.payload(cluster, role), *overlays.settings(cluster, role, IMAGES)]
    return sorted(files, key=lambda file: file.path)


def node_files(cluster: Cluster, node: Node) -> list[File]:
    return overlays.node_files(cluster, node, generated=GENERATED, install_by=INSTALL_BY)


def reserve_network() -> str:
    """Return the first three octets of a network 127.x.y.0/24 that no other test on this host uses.

    The reservation is the name of an abstract socket, which the kernel releases when this process ends.
    """
    reservation = socket.socket(socket.AF_UNIX)
    while True:
        octets = f"127.{randbelow(250) + 1}.{randbelow(250) + 1}"
        try:
            reservation.bind(f"\0nodebake-tests-{octets}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            reservation.detach()
            return octets


def on_loopback(cluster: Cluster) -> Cluster:
    """Return the same cluster with its machines in a network 127.x.y.0/24 of their own."""
    octets = reserve_network()
    nodes = tuple(
        node._replace(
            network=node.network._replace(addresses=(samples.address(f"{octets}.{node.address.packed[3]}/24"),)),
        )
        for node in cluster.nodes
    )
    return replace(cluster, nodes=nodes)


class Layout:
    """The files of one machine below a folder.

    cluster, node: from on_loopback()
    binaries: a folder with the components' programs; None to run those in /opt/nodebake
    """

    def __init__(self, root: Path, cluster: Cluster, node: Node, binaries: Path | None = None) -> None:
        self.root = root
        self.cluster = cluster
        self.node = node
        self.binaries = binaries
        self.localhost = str(node.network.addresses[0].network[100 + node.address.packed[3]])  # instead of 127.0.0.1
        named = self._named_by_localhost()
        secrets = store.open(root.parent / "secrets", named, now=datetime.now(tz=UTC))
        self.secrets = secrets
        files = [
            *payload(cluster, node.role),
            *overlays.node_files(cluster, node, generated=GENERATED, install_by=secrets.install_by.isoformat()),
            *certificates.for_node(named, next(other for other in named.nodes if other.name == node.name), secrets),
            *machine_certificates.for_node(cluster, node, secrets),
        ]
        if node.runs_kubelet:
            files.append(tokens.bootstrap_kubeconfig(cluster, node, secrets))
        if node.role == "control-plane":
            encryption = objects.document([objects.encryption_configuration(secrets.encryption_keys)])
            files.append(File("/etc/kubernetes/encryption.yaml", data=encryption, mode=0o600))
            files.append(content_users(cluster, secrets))
            files += served_images.for_payload([], dict.fromkeys(cluster.node_architectures, ()))[0]
        for file in files:
            if file.data is not None:
                self._put(file)
        for program in ("age", "etcd", "etcdctl", "etcdutl") if binaries else ():  # the agent runs these
            link = self.path(f"{_BIN}{program}")
            link.parent.mkdir(exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(shutil.which(program, path=f"{binaries}:{os.environ['PATH']}") or program)
        # There is no payload with a Python of its own.
        command = f'#!/bin/sh\nexec {sys.executable} -BI {self.path(overlays.CURRENT)}/nodebake/agent "$@"\n'
        self.path("/usr/local/bin/nodebake").write_text(command)
        for unit in self.path("/etc/systemd/system").glob("*.service"):
            for name, source in re.findall(r"^LoadCredential=(.*):(.*)$", unit.read_text(), re.MULTILINE):
                self._put(File(f"/run/credentials/{unit.name}/{name}", data=Path(source).read_bytes(), mode=0o600))
        for folder in ("var/lib", "var/log/kubernetes", "run/kube-apiserver", "var/lib/etcd"):
            (root / folder).mkdir(parents=True, exist_ok=True, mode=0o700)

    def _named_by_localhost(self) -> Cluster:
        """Return the cluster with `localhost` as an address of this machine, so that its certificates contain it.

        Clients here connect to the API server and to etcd at that address.
        """
        interface = samples.address(f"{self.localhost}/24")
        nodes = tuple(
            node._replace(network=node.network._replace(addresses=(*node.network.addresses, interface)))
            if node.name == self.node.name
            else node
            for node in self.cluster.nodes
        )
        return replace(self.cluster, nodes=nodes, cert_sans=(*self.cluster.cert_sans, self.localhost))

    def _put(self, file: File) -> None:
        assert file.data is not None
        path = self.path(file.path)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(file.data if b"PRIVATE KEY" in file.data else self.moved(file.data.decode()).encode())
        path.chmod(file.mode)

    def path(self, name: str) -> Path:
        return self.root / name.lstrip("/")

    def moved(self, text: str) -> str:
        text = _PATHS.sub(rf"{self.root}/\1", text).replace("127.0.0.1", self.localhost)
        return text.replace('CURRENT_PAYLOAD = "', f'CURRENT_PAYLOAD = "{self.root}')  # in the agent's paths.py

    @property
    def environment(self) -> dict[str, str]:
        return self._variables(*ENVIRONMENT_FILES)

    def _environment_for(self, unit_text: str) -> dict[str, str]:
        """Return the variables of node.env, and those of settings.env if the unit reads that file."""
        return self.environment if SETTINGS_ENV in unit_text else self._variables(NODE_ENV)

    def _variables(self, *files: str) -> dict[str, str]:
        lines = [line for file in files for line in self.path(file).read_text().splitlines()]
        return dict(word.split("=", 1) for line in lines for word in shlex.split(line, comments=True))

    def command(self, unit: str) -> list[str]:
        """Return the command line of a unit's ExecStart, with variables expanded and paths below the folder."""
        text = self.path(f"/etc/systemd/system/{unit}").read_text().replace("\\\n", " ")
        (line,) = re.findall(r"^ExecStart=(.*)$", text, re.MULTILINE)
        line = line.replace("%d/", f"{self.root}/run/credentials/{unit}/")
        line = line.replace("$EMULATION", "")
        env = self._environment_for(text)  # systemd drops an empty $WORD
        words = [re.sub(r"\$\{(\w+)\}", lambda match: env[match[1]], word) for word in shlex.split(line)]
        assert "%" not in "".join(words)
        if self.binaries is not None:
            words = [f"{self.binaries}/{word.removeprefix(_BIN)}" if word.startswith(_BIN) else word for word in words]
        # kube-apiserver refuses to advertise an address of 127.0.0.0/8, but accepts one that nobody listens on.
        words = [f"{ADVERTISED}192.0.2.1" if word.startswith(ADVERTISED) else word for word in words]
        return [word.replace("0.0.0.0", self.localhost) for word in words]  # noqa: S104

    @contextmanager
    def running(self, unit: str, *more: str, path: str | None = None) -> Iterator[Running]:
        log = self.root / f"{unit}.log"
        with log.open("wb") as out:
            text = self.path(f"/etc/systemd/system/{unit}").read_text()
            environment = {**os.environ, **self._environment_for(text)}
            for name in " ".join(re.findall(r"^UnsetEnvironment=(.*)$", text, re.MULTILINE)).split():
                environment.pop(name, None)
            if path is not None:
                environment["PATH"] = path
            process = subprocess.Popen(
                [*self.command(unit), *more], stdout=out, stderr=subprocess.STDOUT, env=environment, cwd=self.root
            )
        try:
            yield Running(process, log)
        finally:
            process.kill()
            process.wait()


class Running:
    """A running daemon and its output."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self._log = log

    @property
    def said(self) -> str:
        return self._log.read_text(errors="replace")

    def until(self, pattern: str, seconds: float = 120) -> str:
        """Wait until the output matches a regular expression, and return the output.

        Raises AssertionError, with the end of the output, after the timeout or if the daemon ends first.
        """
        return self.until_true(lambda: re.search(pattern, self.said) is not None, f"said {pattern!r}", seconds)

    def until_true(self, check: Callable[[], bool], expected: str, seconds: float = 120) -> str:
        deadline = time.monotonic() + seconds
        while not check():
            ended = self.process.poll() is not None
            if check():
                break
            if ended or time.monotonic() > deadline:
                raise AssertionError(
                    f"{self.process.args!r} never {expected} (exit {self.process.poll()}):\n{self.said[-4000:]}"
                )
            time.sleep(0.1)
        return self.said
