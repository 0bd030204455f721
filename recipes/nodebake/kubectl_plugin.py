#!/usr/bin/env python3
"""kubectl nodebake: run a machine's `nodebake` command through the Kubernetes API, with only a kubeconfig.

The build copies this file to kubectl-nodebake, so it may use only kubectl and the standard library of Python 3.9.
`grant` also needs openssl. With a kubeconfig from `grant`, the plug-in only prints what the cluster has published.
Otherwise it starts a privileged pod, and sends the first part of its own source through `kubectl exec`. On the machine,
serve() runs in a systemd unit. Machines therefore need no support for the plug-in. No pod is kept for the next command,
because everybody who may use `exec` in kube-system, or a kubelet's API, would then be root on that machine.
"""

from __future__ import annotations

import argparse
import base64
import errno
import gzip
import json
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import datetime
from enum import IntEnum
from itertools import chain, islice
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from textwrap import shorten
from typing import IO, Any, TypeVar
from urllib.parse import quote

COMMANDS = (
    "status",
    "health",
    "diagnose",
    "update",
    "receipt",
    "reboot",
    "admit",
    "backup",
    "restore",
    "free",
    "images",
)
CONTROLS = ("rollback", "reapply", "pause", "resume", "abort")
FLAGS = (
    "--cluster",
    "--json",
    "--dry-run",
    "--yes",
    "--force",
    "--with-data",
    "--empty",
    "--strict",
    "--cancel",
    "--keep-data",
    "--keep-backups",
    "--debug",
    "--help",
)
OPTIONS = (
    "--without",
    "--accept-loss",
    "--accept-unstable",
    "--batch",
    "--timeout",
    "--canary",
    "--copy",
    "--as",
    "--reinstall",
)
WORKING_STATES = ("updating", "verifying", "committing", "rolling-back")
PENDING_PHASES = ("preparing", "ready", "activating", "stale")
PYTHON = "/opt/nodebake/current/bin/python3.*"  # a shell pattern: the payload has one Python, that of its Debian
LOADERS = {"amd64": "ld-linux-x86-64.so.2", "arm64": "ld-linux-aarch64.so.1"}
HOST_LIBRARIES = ("/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib")
HOST_ROOT = "/proc/1/root"  # in the pod
CORE = "/api/v1/namespaces/kube-system"
JOBS = "/apis/batch/v1/namespaces/kube-system/jobs"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
PROBE = "/apis/apps/v1/namespaces/kube-system/daemonsets/nodebake-probe"
ROLLOUT = f"{CORE}/configmaps/nodebake-update"
CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
PUBLISHED = "nodebake-status"  # the ConfigMap that agent/status/cluster/published.py writes
READER = "nodebake:reader"  # the Role. Its bindings are READER:NAME, and their users READER:NAME:ID
READER_LABEL = "nodebake.local/reader"
READER_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,29}[a-z0-9])?")  # a certificate's common name has 64 characters
GRANT_USAGE = "kubectl nodebake grant NAME [--output FILE]"
GRANT_HELP = "Write a kubeconfig with read-only access, by default to NAME.reader.conf."
RBAC = "rbac.authorization.k8s.io"
SIGNING_REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
SIGNING_S = 60
RECEIPT_SUFFIX = "-receipt.json"
RECEIPT_CLUSTER = re.compile(rb'^ "cluster": "([a-z0-9][a-z0-9.-]*)",$', re.MULTILINE)  # becomes a file's name
RECEIPT_S = 120  # a broken cluster must not keep the operator of a failed update waiting
ROLLOUT_STARTED = re.compile(rb"^([\w ]+\? \[y/N\] )?The rollout continues if .*\n", re.MULTILINE)
BUNDLE_STORED = b"\nthe update bundle is stored\n"
NO_ACCESS = re.compile("x509|Forbidden|Unauthorized|logged in")
USE_A_LOGIN = "log in at the machine's console or with SSH, and run `sudo nodebake` there"
WHICH_KUBECONFIG = (
    "After doit rekey, your old kubeconfig starts the update: see build/*/replaced. Once the plan is confirmed, use\n"
    "     the new NAME.conf, or NAME.rotation.conf while a CA rotation is unfinished. If your kubeconfig has expired,\n"
    "     take the newest NAME.conf from the build host"
)
START_S = 120  # for the pod to start, and again for the plug-in to connect
SILENT_S = 15  # a kubelet renews its lease every 10 s. Its Node stays Ready for a minute longer
CONNECT_S = 5  # for an API server's first answer, if the kubeconfig has another server
REQUEST_S = 20
BUSY_ATTEMPTS = 10  # an API server answers 429 while it fills its caches, or is overloaded
LINGER_S = 15  # for the last output, after the unit has ended
JOB_S = 24 * 3600  # ends a forgotten prompt, and a Job whose pod never starts
OUTAGE_S = 3600  # the only API server may be on a machine that restarts twice
REFUSALS = 5  # in a row mean a replaced kubeconfig. A starting API server refuses everybody until it has read the roles
PAUSE_ATTEMPTS = 5  # the rollout may restart the daemons that carry the command
PAUSE_RETRY_S = 5
RESERVED_BYTES = 1 << 30  # uploads may share their disk with etcd
CHUNK_BYTES = 1 << 20
MANIFEST_BYTES = 16 << 20  # a bundle begins with its manifest
BLOB_NAME = re.compile(rb'"(blobs/[0-9a-f]{64})"')  # the manifest is not verified here, so no other text becomes a path
# The end of a certificate's validity in DER: a SEQUENCE of two UTCTime or GeneralizedTime (RFC 5280, section 4.1.2.5)
NOT_AFTER = re.compile(rb"\x30[\x1e-\x22][\x17\x18][\x0d\x0f]\d+Z(?:\x17\x0d|\x18\x0f20)(\d\d)(\d\d)(\d\d)\d{6}Z")
HEADER = struct.Struct("!BI")  # a frame's kind and length
Result = TypeVar("Result")


class PluginError(Exception):
    """An error for the operator, with its remedy."""


class PodError(PluginError):
    """The pod has not started, so the command has not run."""


class Frame(IntEnum):
    """The kinds of messages between the workstation and the machine."""

    REQUEST = 1  # JSON with the files to transfer. The machine accepts it with an empty request
    FILE = 2  # a chunk of an upload or download
    TEXT = 3  # the command's input or output. An empty frame ends the input
    EXIT = 4  # the command's exit code. kubectl's own code can be 0 after a broken connection
    ERROR = 5


class Channel:
    """Frames over the standard streams of `kubectl exec`."""

    def __init__(self, reader: IO[bytes], writer: IO[bytes]) -> None:
        self._reader = reader
        self._writer = writer

    def send(self, kind: Frame, data: bytes = b"") -> None:
        self._writer.write(HEADER.pack(kind, len(data)) + data)
        self._writer.flush()

    def receive(self) -> tuple[int, bytes]:
        """Return the next frame's kind and data. Raise ConnectionError at the end, and PluginError for an error."""
        kind, size = HEADER.unpack(self._read(HEADER.size))
        data = self._read(size)
        if kind == Frame.ERROR:
            raise PluginError(data.decode(errors="replace"))
        return kind, data

    def _read(self, size: int) -> bytes:
        data = self._reader.read(min(size, CHUNK_BYTES))
        if len(data) != size:
            raise ConnectionError
        return data


def chunks(path: Path) -> Iterator[bytes]:
    try:
        with path.open("rb") as file:
            yield from iter(lambda: file.read(CHUNK_BYTES), b"")
    except OSError as error:
        error.filename = str(path)  # read() names no file, and the operator must know which blob is unreadable
        raise


# ---- on the machine


def serve() -> None:
    """Run one command in the working directory, which systemd deletes afterwards."""
    channel = Channel(sys.stdin.buffer, sys.stdout.buffer)
    try:
        request = json.loads(channel.receive()[1])
        sizes = request["uploads"]
        missing_bytes = sum(sizes.values()) + RESERVED_BYTES - shutil.disk_usage(".").free
        if sizes and missing_bytes > 0:
            raise PluginError(f"its /var/tmp needs {missing_bytes / 1e6:.0f} MB more free space")
        channel.send(Frame.REQUEST)
        if request.get("receipt"):
            send_receipt(channel)
            return
        for name, size in sizes.items():
            Path(name).parent.mkdir(exist_ok=True)
            with Path(name).open("wb") as file:
                while file.tell() < size:
                    file.write(channel.receive()[1])
        run_nodebake(channel, sizes, has_download=request["download"])
    except Exception as error:  # without a frame, both sides would wait for each other
        with suppress(ConnectionError):
            channel.send(Frame.ERROR, f"cannot use the machine: {error}\n  -> try --node, or {USE_A_LOGIN}".encode())


def run_nodebake(channel: Channel, uploads: Collection[str], *, has_download: bool) -> None:
    """Send the command's output, the file that the command has written, and its exit code."""
    process: Any = subprocess.Popen(["nodebake", *sys.argv[1:]], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def relay_input() -> None:
        with suppress(ConnectionError):
            while text := channel.receive()[1]:
                os.write(process.stdin.fileno(), text)
            process.stdin.close()
        sys.stdin.buffer.read()
        process.terminate()  # the operator is gone, so a plan must be withdrawn even with --yes
        process.stdin.close()

    threading.Thread(target=relay_input).start()
    output = b""
    while text := process.stdout.read1():
        if BUNDLE_STORED in output + text and BUNDLE_STORED not in output:
            for name in uploads:  # a deleted file would keep its space while the command has it open
                os.truncate(name, 0)
        output += text
        with suppress(ConnectionError):
            channel.send(Frame.TEXT, text)
    if process.wait() == 0 and has_download:
        backup = re.match(rb"Wrote (/\S+\.age)", output)
        for chunk in chunks(Path(backup[1].decode()) if backup else next(Path().iterdir())):
            channel.send(Frame.FILE, chunk)
    channel.send(Frame.EXIT, bytes([process.returncode % 256]))


def send_receipt(channel: Channel) -> None:
    """Send the receipt, or one reason why there is none."""
    command = ["nodebake", *sys.argv[1:]]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=RECEIPT_S)
    if result.returncode == 0:
        channel.send(Frame.FILE, result.stdout)
    else:
        channel.send(Frame.ERROR, result.stderr.strip().rpartition(b"\n")[2].removeprefix(b"nodebake: "))


# ---- on the workstation


def log(text: str) -> None:
    print(f"kubectl nodebake: {text}", file=sys.stderr, flush=True)


def time_left(done: int, remaining: int, started: float) -> str:
    """Return an estimate to append to a progress line, or "". `started` is from time.monotonic()."""
    if done <= 0 or remaining <= 0:
        return ""
    minutes, seconds = divmod(round((time.monotonic() - started) * remaining / done), 60)
    return f", about {minutes} min {seconds} s left"


class Proxy:
    """`kubectl proxy` on a socket that only this user can open. Starting kubectl takes longer than ten requests."""

    def __init__(self, kubectl: Sequence[str]) -> None:
        self._folder = mkdtemp(prefix="nodebake-")
        self._is_serving = False
        # The shell's input ends even if the plug-in is killed. In a session of its own, the proxy survives Ctrl-C, so
        # the plug-in can still delete its Job.
        script = '"$@" --unix-socket="$0/api" & exec >/dev/null 2>&1; trap "" TERM; read _; kill 0; wait; rm -r "$0"'
        command = ["/bin/sh", "-c", script, self._folder, *kubectl, "proxy", "--append-server-path"]
        self._shell: Any = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
        )

    def exchange(self, method: str, path: str, body: str, seconds: float) -> tuple[int, bytes]:
        """Return a response's status and content, or a watch's first event. Raise OSError or ValueError."""
        reason = "kubectl proxy has ended"
        while not self._is_serving:
            if not (line := self._shell.stdout.readline()):
                raise OSError(reason)
            self._is_serving = line.startswith(b"Starting to serve")
            reason = line.decode(errors="replace").strip()
        headers = f"Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as response:
            connection.settimeout(seconds)
            connection.connect(f"{self._folder}/api")
            connection.sendall(f"{method} {path} HTTP/1.0\r\n{headers}\r\n{body}".encode())  # 1.0 has no chunks
            _, status, *_ = response.readline().split()
            while response.readline().strip():
                pass
            return int(status), response.readline() if "?watch" in path else response.read()

    def close(self) -> None:
        self._shell.communicate()


class Kubectl:
    """kubectl with the operator's kubeconfig, in the namespace kube-system.

    Unless the operator names a context, a failed read is repeated with the cluster's other contexts. Later requests use
    the context that has answered.
    """

    def __init__(self, options: Sequence[str]) -> None:
        self._options = options
        self._contexts: list[str] = []  # the first is in use
        self._proxy: Any = None
        self._has_answered = False  # since the proxy's start
        self._has_helper = False  # the kubeconfig names a program that provides the credentials
        self.certificate = b""  # the client's, in DER

    @property
    def command(self) -> list[str]:
        context = [f"--context={name}" for name in self._contexts[:1]]
        return ["kubectl", "--namespace=kube-system", *self._options, *context]

    @property
    def is_reader(self) -> bool:
        """True if the kubeconfig comes from `grant`. This only selects the commands: the API server decides."""
        return f"{READER}:".encode() in self.certificate

    def load_contexts(self) -> None:
        """Read the kubeconfig, and begin with its current context."""
        self._use([])  # the proxy starts while the next kubectl runs
        config = json.loads(self.run("read the kubeconfig", "config", "view", "--raw", "--output=json"))
        named = [option.partition("=")[2] for option in self._options if option.startswith("--context=")]
        user = user_of(config, named[-1] if named else config.get("current-context"))
        self.certificate = to_der(user.get("client-certificate-data", ""))
        self._has_helper = "exec" in user
        if not named:
            self._contexts = cluster_contexts(config)

    def log_in(self) -> None:
        """Let a credential helper prompt and remember its result. The proxy has no terminal, and waits only briefly."""
        if self._has_helper:
            command = [*self.command, f"--request-timeout={REQUEST_S}s", "get", "--raw=/version"]
            subprocess.run(command, stdout=subprocess.DEVNULL)

    def clusters(self) -> Iterator[tuple[str, dict[str, str]]]:
        """Yield the name of each context in use, and what a client needs to find and verify its API server."""
        for options in [[f"--context={name}"] for name in self._contexts] or [[]]:
            words = ("config", "view", "--minify", "--flatten", "--output=json", *options)
            config = json.loads(self.run("read the kubeconfig", *words))
            cluster = config["clusters"][0]["cluster"]
            keys = cluster.keys() & {"server", "certificate-authority-data", "tls-server-name"}
            yield config["contexts"][0]["name"], {key: cluster[key] for key in sorted(keys)}

    def avoid(self, machines: Collection[str]) -> None:
        """Use the API servers of these machines last. A control plane's context is named CLUSTER-MACHINE."""
        contexts = sorted(self._contexts, key=lambda context: any(context.endswith(f"-{name}") for name in machines))
        if contexts != self._contexts:
            self._use(contexts)

    def _use(self, contexts: list[str]) -> None:
        self.close()
        self._contexts = contexts
        self._proxy = Proxy(self.command)
        self._has_answered = False

    def close(self) -> None:
        if self._proxy:
            self._proxy.close()
            self._proxy = None

    def run(self, action: str, *words: str, stdin: str | None = None) -> str:
        """Return kubectl's output, or raise a PluginError that names `action`."""
        command = [*self.command, f"--request-timeout={REQUEST_S}s", *words]
        result = subprocess.run(command, input=stdin, capture_output=True, text=True)
        if result.returncode:
            raise self._error(action, result.stderr.strip().rpartition("\n")[2])
        return result.stdout

    def call(self, action: str, method: str, path: str, body: str = "", seconds: float = REQUEST_S) -> Any:
        """Send a request, and return its result, or None if a read finds nothing. Raise a PluginError like run()."""
        try:
            for _ in range(BUSY_ATTEMPTS):
                status, content = self._proxy.exchange(method, path, body, seconds)
                if status != 429:
                    break
                time.sleep(1)
            if status < 300:
                return json.loads(content or "null")
            if status == 404 and method == "GET":
                return None
        except (OSError, ValueError) as error:
            raise self._error(action, f"the API server does not answer ({error})") from None
        reason = content.decode(errors="replace").strip()
        with suppress(ValueError, LookupError):
            reason = "{message} ({reason})".format_map(json.loads(content))
        raise self._error(action, reason)

    def _error(self, action: str, reason: str) -> PluginError:
        remedy = f"check your kubeconfig, or wait if an update is restarting the API server. Or {USE_A_LOGIN}"
        if self.is_reader:
            remedy = "ask an administrator. Your access may have been revoked, or may have expired"
            if not NO_ACCESS.search(reason):
                remedy = "wait if an update is restarting the API server. Otherwise tell an administrator"
        elif NO_ACCESS.search(reason):
            remedy += f".\n     {WHICH_KUBECONFIG}"
        return PluginError(f"cannot {action}: {reason}\n  -> {remedy}")

    def get(self, path: str, *, may_be_missing: bool = False) -> Any:
        """Return an object, a list or a watch's first event. Return None if that may be missing, and is."""
        errors = []
        action = f"read {path.partition('?')[0].rpartition('/')[2]}"
        for alternatives in reversed(range(len(self._contexts) or 1)):
            try:
                if alternatives and not self._has_answered:
                    self.call(action, "GET", "/version", seconds=CONNECT_S)
                    self._has_answered = True
                if (result := self.call(action, "GET", path)) or may_be_missing:
                    return result
                raise self._error(action, "not found")
            except PluginError as error:
                errors.append(error)
                self._use(self._contexts[1:] + self._contexts[:1])
        self.load_contexts()  # the operator may replace the file
        raise next((error for error in errors if NO_ACCESS.search(str(error))), errors[0])


def cluster_contexts(config: Any) -> list[str]:
    """Return a kubeconfig's current context and the others of that cluster, or [] if the cluster has no sure identity.

    Only a client certificate identifies a cluster. Several clusters may share a token and a company's CA.
    """
    users = {item["name"]: item["user"] for item in config.get("users") or ()}
    clusters = {item["name"]: item["cluster"] for item in config.get("clusters") or ()}
    identities = {}
    for item in config.get("contexts") or ():
        certificate = users.get(item["context"]["user"], {}).get("client-certificate-data")
        authority = clusters.get(item["context"]["cluster"], {}).get("certificate-authority-data")
        if certificate and authority:
            identities[item["name"]] = (certificate, authority)
    current = config.get("current-context")
    names = [name for name, identity in identities.items() if identity == identities.get(current)]
    return sorted(names, key=lambda name: name != current)


def user_of(config: Any, context: str) -> Any:
    """Return the credentials of a kubeconfig's context, or {}."""
    names = [item["context"]["user"] for item in config.get("contexts") or () if item["name"] == context]
    users = [item["user"] for item in config.get("users") or () if item["name"] in names]
    return users[0] if users else {}


def to_der(data: str) -> bytes:
    """Return the first certificate of PEM in base64, or b""."""
    try:
        return base64.b64decode(base64.b64decode(data).split(b"-----")[2])
    except (ValueError, IndexError):
        return b""


def expiry(certificate: bytes) -> str:
    """Return the day when a certificate in DER expires, or ""."""
    match = NOT_AFTER.search(certificate)
    return "20" + b"-".join(match.groups()).decode() if match else ""


def last_rollout(kubectl: Kubectl) -> Any:
    """Return the stored rollout, or {}. A damaged ConfigMap must not block the commands that replace it."""
    config_map = kubectl.get(ROLLOUT, may_be_missing=True)
    try:
        return dict(json.loads(config_map["data"]["rollout"]))
    except (TypeError, KeyError, ValueError):
        return {}


def condition(node: Any, name: str) -> str:
    return next((item["status"] for item in node["status"].get("conditions", ()) if item["type"] == name), "Unknown")


def heartbeats(kubectl: Kubectl, nodes: Sequence[Any]) -> dict[str, datetime]:
    """Return name -> the time when a Node's kubelet has renewed its lease, by the kubelet's clock."""
    names = [node["metadata"]["name"] for node in nodes]
    try:
        leases = [kubectl.get(f"{LEASES}/{name}", may_be_missing=True) for name in names]
    except PluginError:  # the command itself needs no access to leases
        return {}
    return {
        lease["metadata"]["name"]: datetime.fromisoformat(lease["spec"]["renewTime"].replace("Z", "+00:00"))
        for lease in leases
        if lease and "renewTime" in lease["spec"]
    }


def choose_nodes(kubectl: Kubectl, name: str | None, *, prefers_leader: bool) -> list[Any]:
    """Return the named Node, or the control planes with the best one first.

    An update may restart a machine's kubelet and API server, and either restart would end `kubectl exec`.

    Args:
        prefers_leader: The command needs the machine's own API server, which has worked on the rollout's leader.
    """
    query = f"fieldSelector=metadata.name={quote(name)}" if name else f"labelSelector={CONTROL_PLANE}"
    nodes = [node for node in kubectl.get(f"/api/v1/nodes?{query}")["items"] if condition(node, "Ready") != "Unknown"]
    if not nodes:
        problem = f"cannot reach {name or 'a control plane'}: no such Node has a running kubelet"
        raise PluginError(f"{problem}\n  -> choose a name from `kubectl get nodes`, or {USE_A_LOGIN}")
    rollout = last_rollout(kubectl)
    busy = rollout.get("assignments", {})
    renewed = heartbeats(kubectl, nodes) if len(nodes) > 1 else {}
    silent = [machine for machine in renewed if (max(renewed.values()) - renewed[machine]).total_seconds() > SILENT_S]
    kubectl.avoid(busy)

    def drawbacks(node: Any) -> tuple[bool, ...]:
        machine = node["metadata"]["name"]
        is_follower = prefers_leader and machine != rollout.get("leader")
        is_unready = condition(node, "Ready") != "True"
        return machine in silent, is_unready, machine in busy, "unschedulable" in node["spec"], is_follower

    return sorted(nodes, key=drawbacks)


def on_host(node: Any) -> list[str]:
    """Return the words that run a program on the machine, from the pod of job().

    The pause image has neither nsenter nor libraries, and the kubelet would wait 300 ms for a volume with them.
    """
    loader = LOADERS[node["status"]["nodeInfo"]["architecture"]]
    libraries = ":".join(HOST_ROOT + folder for folder in HOST_LIBRARIES)
    nsenter = [f"{HOST_ROOT}/usr/bin/nsenter", "--target=1", "--mount", "--root", "--wd", "--"]
    return [loader, "--library-path", libraries, *nsenter]


def job(name: str, node: Any, image: str, *, is_restore: bool = False) -> dict[str, Any]:
    """Return a Job that ends after the unit `name`. Kubernetes then deletes the Job, even if the plug-in was killed."""
    path = ":".join(["/usr/bin", *(HOST_ROOT + folder for folder in HOST_LIBRARIES)])  # the runtime finds the loader
    is_active = f"systemctl --quiet is-active {name}"
    wait_for_start = f"timeout {START_S} sh -c 'until sleep 1; {is_active}; do :; done'"
    wait_for_unit = f"{wait_for_start}; while {is_active}; do sleep 5; done; sleep {LINGER_S}"
    container = {
        "name": "nodebake",
        "image": image,
        "command": [*on_host(node), "/bin/sh", "-c", wait_for_unit],
        "env": [{"name": "PATH", "value": path}],
        "securityContext": {"privileged": True, "runAsUser": 0, "runAsGroup": 0},
    }
    pod = {
        "nodeName": node["metadata"]["name"],
        "hostPID": True,
        "hostNetwork": True,  # the pod network may be the problem
        "tolerations": [{"operator": "Exists"}],
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 1,
        "containers": [container],
    }
    if condition(node, "DiskPressure") == "True":  # not always, because a critical pod may displace a workload
        pod["priorityClassName"] = "system-node-critical"
    spec = {"backoffLimit": 0, "ttlSecondsAfterFinished": 0, "template": {"spec": pod}}
    if not is_restore:  # a large one can take days, and would begin anew each time
        spec["activeDeadlineSeconds"] = JOB_S
    metadata = {"name": name, "labels": {"job-name": name}}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec}


@contextmanager
def running_pod(kubectl: Kubectl, name: str, node: Any, *, is_restore: bool, has_alternative: bool) -> Iterator[str]:
    """Create the Job `name`, yield the name of its pod, and delete both.

    Args:
        has_alternative: Another machine can run the command, so do not wait for a kubelet that has fallen silent.
    """
    image = kubectl.get(PROBE)["spec"]["template"]["spec"]["containers"][0]["image"]
    selectors = f"labelSelector=job-name={name}&fieldSelector=status.phase=Running"
    running = f"{CORE}/pods?watch=true&timeoutSeconds=1&{selectors}"
    manifest = job(name, node, image, is_restore=is_restore)
    try:
        kubectl.call("create a Job", "POST", JOBS, json.dumps(manifest))
        deadline = time.monotonic() + START_S
        heartbeat = heartbeats(kubectl, [node]) if has_alternative else {}
        heartbeat_due = time.monotonic() + SILENT_S
        while not (event := kubectl.get(running, may_be_missing=True)) or event["type"] != "ADDED":
            if heartbeat and time.monotonic() > heartbeat_due:
                previous, heartbeat = heartbeat, heartbeats(kubectl, [node])
                if heartbeat == previous:
                    raise PodError(f"cannot start a pod: the kubelet has been silent for {SILENT_S} s")
                heartbeat_due = time.monotonic() + SILENT_S
            if time.monotonic() > deadline:
                remedy = f"see `kubectl -n kube-system events | grep {name}`. Or {USE_A_LOGIN}"
                raise PodError(f"cannot start a pod within {START_S} s\n  -> {remedy}")
            time.sleep(0.1)
        yield event["object"]["metadata"]["name"]
    finally:
        with suppress(PluginError):  # the Job also ends itself
            kubectl.call("delete the Job", "DELETE", f"{JOBS}/{name}?propagationPolicy=Background")


def serve_command(source_bytes: int, words: Sequence[str]) -> list[str]:
    """Return the command that reads the plug-in's source from standard input, and runs serve() on a machine."""
    program = f"import sys; __name__ = 'machine'; exec(sys.stdin.buffer.read({source_bytes})); serve()"
    return ["/bin/sh", "-c", f'exec {PYTHON} "$@"', "python", "-BIc", program, *words]


@contextmanager
def connected(kubectl: Kubectl, node: Any, words: Sequence[str], *, has_alternative: bool) -> Iterator[Channel]:
    """Yield a channel to serve(). The command's words are arguments of `kubectl exec`, so the audit log has them."""
    name = f"kubectl-nodebake-{os.urandom(5).hex()}"
    source = Path(__file__).read_bytes().partition(b"# ---- on the workstation")[0]
    unit = ["/usr/bin/systemd-run", f"--unit={name}", "--quiet", "--collect", "--pipe", "--setenv=HOME=/root"]
    unit += ["--property=PrivateTmp=yes", "--working-directory=/var/tmp", "--setenv=OPENSSL_CONF=/dev/null"]
    unit += [word.replace("$", "$$") for word in serve_command(len(source), words)]  # systemd expands variables
    log(f"running on {node['metadata']['name']}")
    with running_pod(kubectl, name, node, is_restore=words[0] == "restore", has_alternative=has_alternative) as pod:
        command = [*kubectl.command, "exec", "--stdin", pod, "--", *on_host(node), *unit]
        process: Any = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        try:
            process.stdin.write(source)
            yield Channel(process.stdout, process.stdin)
        except ConnectionError:
            remedy = f"try again, or {USE_A_LOGIN}. If you have confirmed a plan, check: kubectl nodebake update"
            raise PluginError(f"cannot finish the command: the connection has ended\n  -> {remedy}") from None
        finally:
            with suppress(subprocess.TimeoutExpired):
                # This ends serve(), and lets the last error messages arrive. The byte renews kubectl's write deadline:
                # a minute after its last write, it could no longer pass on the end of the input.
                process.communicate(b"\0", timeout=10)
            process.kill()


def on_first_machine(
    kubectl: Kubectl, nodes: Sequence[Any], words: Sequence[str], talk: Callable[[Channel], Result]
) -> Result:
    """Run a command on the first of these Nodes where a pod starts, and return the result of `talk`."""
    *preferred, last = nodes
    for node in preferred:
        try:
            with connected(kubectl, node, words, has_alternative=True) as channel:
                return talk(channel)
        except PodError:
            log(f"no pod has started on {node['metadata']['name']}, trying another control plane")
    with connected(kubectl, last, words, has_alternative=False) as channel:
        return talk(channel)


def size_of(path: Path) -> int:
    with path.open("rb") as file:  # unlike stat(), this refuses an unreadable file before the upload
        return file.seek(0, os.SEEK_END)


class Request:
    """A command for the machine, and the workstation's files that it reads and writes.

    Attributes:
        words: The arguments of `nodebake`.
        download: Where to save the file that the command writes, or None.
        bundle: The update bundle on this computer, or None.
        control: The word of CONTROLS that follows `update`, or "".
        may_ask: Whether the command may read an answer from standard input.
    """

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.words: list[str] = [arguments.command, *arguments.operands]
        self.download: Path | None = None
        self.bundle: Path | None = None
        self.control = next((word for word in CONTROLS if self.words == ["update", word]), "")
        self.may_ask = arguments.command in ("update", "reboot", "restore") and self.control not in ("pause", "abort")
        self.may_ask |= arguments.command == "free" or self.words == ["backup", "start-over"]
        self._uploads: dict[str, Path] = {}
        if self.words == ["restore", "site"]:
            raise PluginError(
                "cannot restore a site through the API server, which the restore replaces."
                " Log in on a control plane, and run: sudo nodebake restore site"
            )
        if arguments.command == "update" and len(self.words) == 2 and not self.control:
            self.bundle = Path(self.words[1])
            self._add_blobs(self.bundle)
            self.words[1] = self._add_upload(self.bundle)
        elif self.words[:2] == ["images", "add"]:
            self.words[2:] = [self._add_upload(Path(name)) for name in self.words[2:]]
        elif self.words[:2] == ["backup", "download"]:
            self.download = arguments.output or Path(Path(self.words[-1]).name)
        elif self.words == ["backup"]:
            self.download = arguments.output
        elif self.words == ["diagnose"]:
            self.download = arguments.output or Path(time.strftime("nodebake-%Y%m%dT%H%M%SZ.tar.gz", time.gmtime()))
            self.words.append(f"--output={self.download.name}")
        elif arguments.command == "restore" and arguments.output and "--dry-run" not in arguments.options:
            self.download = arguments.output
            self.words.append("--output=copy.tar")
        if arguments.output and not self.download:
            raise PluginError("cannot use --output: this command writes no file. Remove the option")
        if self.download and (self.download.exists() or not os.access(self.download.parent, os.W_OK)):
            raise PluginError(f"cannot create {self.download}. Use --output with a new file in a writable directory")
        self.words += arguments.options
        if "--help" in self.words:
            self.download = None
        self._sizes = {name: size_of(path) for name, path in self._uploads.items()}

    def _add_upload(self, path: Path) -> str:
        """Return the file's name on the machine."""
        name = f"./{path.name}"
        while name in self._uploads:
            name += "~"
        self._uploads[name] = path
        return name

    def _add_blobs(self, bundle: Path) -> None:
        """Add the files that a bundle needs from the directory blobs, which may also have those of other clusters."""
        with bundle.open("rb") as file:
            names = [name.decode() for name in BLOB_NAME.findall(file.read(MANIFEST_BYTES))]
        blobs = {name: bundle.parent / name for name in names}
        # A FIFO would block, and a link could name any file of this computer.
        if missing := [name for name, path in blobs.items() if path.is_symlink() or not path.is_file()]:
            raise PluginError(
                f"cannot upload {bundle.name}: its directory lacks {shorten(', '.join(missing), 400)}\n"
                "  -> copy the directory blobs from the build host, and put it next to the bundle"
            )
        self._uploads |= {f"./{name}": path for name, path in blobs.items()}

    def send(self, channel: Channel) -> None:
        """Send the request and its files, and show the progress."""
        channel.send(Frame.REQUEST, json.dumps({"uploads": self._sizes, "download": bool(self.download)}).encode())
        channel.receive()
        started = time.monotonic()
        size = sum(self._sizes.values())
        sent_bytes = 0
        shown_at = started
        for chunk in chain.from_iterable(map(chunks, self._uploads.values())):
            try:
                channel.send(Frame.FILE, chunk)
            except ConnectionError:
                channel.receive()  # raises the machine's reason, such as a full disk
            sent_bytes += len(chunk)
            if sent_bytes > size:
                break
            if sent_bytes in (len(chunk), size) or time.monotonic() - shown_at > 5:
                estimate = time_left(sent_bytes - len(chunk), size - sent_bytes, started)
                log(f"uploading: {100 * sent_bytes // size}% of {size / 1e6:.1f} MB{estimate}")
                shown_at = time.monotonic()
        if sent_bytes != size:
            raise PluginError("cannot upload: a file's size has changed. Run the command again")


def send_answers(channel: Channel) -> None:
    """Send the beginning of standard input. Endless input, as from `yes`, would block the channel."""
    with suppress(OSError, ValueError):
        for text in islice(iter(lambda: os.read(0, 256), b""), 16):
            channel.send(Frame.TEXT, text)
    with suppress(OSError, ValueError):  # the command may have ended
        channel.send(Frame.TEXT)


def receive_result(channel: Channel, download: Path | None) -> int | None:
    """Print the command's output, and save its file. Return its exit code, or None once it has started a rollout."""
    output = b""
    suggests_sudo = False
    with TemporaryDirectory(prefix=".nodebake-", dir=download.parent) if download else nullcontext("") as folder:
        partial = Path(folder, "download")
        while not ROLLOUT_STARTED.search(output):
            kind, data = channel.receive()
            if kind == Frame.TEXT:
                output = output.rpartition(b"\n")[2] + data
                suggests_sudo |= b"sudo nodebake" in output
                sys.stdout.buffer.write(data)
                sys.stdout.flush()
            elif kind == Frame.FILE and download:
                with partial.open("ab") as file:
                    file.write(data)
            elif kind == Frame.EXIT:
                if download and data[0] == 0:
                    partial.chmod(0o600)
                    partial.replace(download)
                    log(f"saved {download} on this computer")
                if suggests_sudo or data[0]:  # errors do not pass through the channel
                    log("instead of `sudo nodebake` on a machine, try `kubectl nodebake` here, with --node NAME")
                return data[0]
    return None


def rollout_states(kubectl: Kubectl) -> Iterator[tuple[Any, str]]:
    """Yield the last confirmed rollout and its message again and again. Wait while the API server is unavailable."""
    last_answer = time.monotonic()
    is_waiting = False
    refusals = 0
    while time.monotonic() - last_answer < OUTAGE_S:
        try:
            data = kubectl.get(ROLLOUT)["data"]
        except PluginError as error:
            if "getting credentials" in str(error):  # those of a helper have expired
                kubectl.log_in()
            refusals = refusals + 1 if NO_ACCESS.search(str(error)) else 0
            if refusals == REFUSALS:
                log(
                    "waiting for access. If this update replaces your kubeconfig, overwrite it with the new NAME.conf, "
                    "or with NAME.rotation.conf while a CA rotation is unfinished"
                )
            elif not is_waiting:
                log("waiting for the API server")
            is_waiting = True
        else:
            last_answer = time.monotonic()
            is_waiting = False
            refusals = 0
            rollout = json.loads(data.get("covered", data["rollout"]))
            if rollout["state"] != "offered":
                message = rollout["message"] if "covered" in data else data["message"]
                yield rollout, message.replace("sudo nodebake update", "kubectl nodebake update")
        time.sleep(2)
    raise PluginError(f"cannot follow the rollout, which may continue: the API is unavailable\n  -> {USE_A_LOGIN}")


def remaining_turns(rollout: Any) -> int:
    """Return the number of pending machine updates, including the later rounds of a key rotation."""
    counts: dict[str, int] = rollout["counts"]
    rounds: list[str] = rollout["rounds"]
    later_rounds = len(rounds) - 1 - rounds.index(rollout["manifest"]) if rounds else 0
    return sum(counts.get(phase, 0) for phase in PENDING_PHASES) + later_rounds * sum(counts.values())


def follow(states: Iterator[tuple[Any, str]]) -> int:
    """Print a rollout's progress, and return its exit code. This needs no pod, so drains and reboots do no harm."""
    identities = set()
    last_message = ""
    for rollout, message in states:
        state = rollout["state"]
        remaining = remaining_turns(rollout)
        if message != last_message:
            count = f" (machine updates to go: {remaining})"
            print(message + count if remaining and state in WORKING_STATES else message, flush=True)
        last_message = message
        identities.add((*rollout["rounds"], rollout["is_reboot"], rollout["is_rollback"]))
        if len(identities) > 1:
            raise PluginError("cannot follow the rollout: another command has replaced it. See kubectl nodebake update")
        if state not in WORKING_STATES and not rollout["assignments"]:
            break
    if rollout.get("advice"):
        print(rollout["advice"], flush=True)
    if state not in ("finished", "rolled-back") or rollout["counts"].keys() & {"refused", "failed"}:
        log("the rollout has not succeeded. For the next steps, run: kubectl nodebake update")
        return 1
    if len(rollout["rounds"]) > 1:  # also when `reapply` continues a rollback
        print("The key rotation is complete. If you use NAME.rotation.conf, change to NAME.conf now.")
    if rollout["target"] and rollout["target"]["is_finished"]:
        [number, _], *_ = rollout["target"]["build"]
        print(f"Carry back to the build host: doit update since={number}", flush=True)
    return 0


def run_command(kubectl: Kubectl, node_name: str | None, request: Request) -> int | None:
    """Run a command on the first machine where a pod starts. Return the result of receive_result()."""

    def talk(channel: Channel) -> int | None:
        request.send(channel)
        if request.may_ask:
            threading.Thread(target=send_answers, args=[channel], daemon=True).start()
        return receive_result(channel, request.download)

    nodes = choose_nodes(kubectl, node_name, prefers_leader=bool(request.control))
    return on_first_machine(kubectl, nodes, request.words, talk)


def write_receipt(kubectl: Kubectl, node_name: str | None, directory: Path | None) -> None:
    """Fetch the receipt from a control plane, and save it in `directory`, or else where the last one is."""

    def talk(channel: Channel) -> bytes:
        channel.send(Frame.REQUEST, json.dumps({"uploads": {}, "receipt": True}).encode())
        channel.receive()
        return channel.receive()[1]

    nodes = choose_nodes(kubectl, node_name, prefers_leader=True)
    content = on_first_machine(kubectl, nodes, ["receipt", "--json"], talk)
    cluster = RECEIPT_CLUSTER.search(content)
    if not cluster:
        raise PluginError("cannot get a receipt: the machine has sent something else. Try another one with --node NAME")
    name = cluster[1].decode() + RECEIPT_SUFFIX
    # A rollback names no bundle, but has to replace the receipt of the update that it undoes.
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")  # noqa: PTH111 - never raises
    last = Path(state, "kubectl-nodebake", name)  # a link to the last receipt
    path = (directory or Path()).absolute() / name
    with suppress(OSError):
        if directory is None and last.is_file():
            path = last.readlink()
    try:
        replace_durably(path, content)
    except OSError as error:
        remedy = "name a writable directory: kubectl nodebake receipt DIRECTORY"
        raise PluginError(f"cannot write {path}: {error.strerror}\n  -> {remedy}") from None
    print(f"Wrote the receipt {path}. Carry it back to the build host, which then needs no number.", flush=True)
    if directory:
        with suppress(OSError):
            last.parent.mkdir(parents=True, exist_ok=True)
            last.unlink(missing_ok=True)
            last.symlink_to(path)


def replace_durably(path: Path, content: bytes) -> None:
    """Replace a file or a link, and wait until the media have the change. FAT has neither modes nor hard links."""
    partial = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    try:
        with partial.open("xb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        with suppress(OSError):
            partial.unlink()
    descriptor = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some network file systems cannot sync a directory
            raise
    finally:
        os.close(descriptor)


def receipt_on_request(kubectl: Kubectl, arguments: argparse.Namespace) -> int:
    """Run `kubectl nodebake receipt [DIRECTORY]`, and return the exit code."""
    if len(arguments.operands) > 1 or arguments.options or arguments.output:
        raise PluginError("cannot write the receipt: unexpected arguments. Run: kubectl nodebake receipt [DIRECTORY]")
    directory = Path(*arguments.operands)
    if not directory.is_dir():
        raise PluginError(f"cannot write the receipt: {directory} is not a directory. Mount the media, or name another")
    write_receipt(kubectl, arguments.node, directory)
    return 0


def run_to_the_end(kubectl: Kubectl, node_name: str | None, request: Request) -> int:
    """Run a command, follow its rollout, and leave a receipt. Return the exit code, which no receipt changes."""
    exit_code = run_command(kubectl, node_name, request)
    has_rollout = exit_code is None
    if exit_code is None:
        exit_code = follow(rollout_states(kubectl))
    # After a refusal, also in a dry run, the receipt lets the build host correct the bundle.
    if (request.bundle and exit_code) or (has_rollout and request.words[0] == "update"):
        try:
            write_receipt(kubectl, node_name, request.bundle and request.bundle.parent)
        except (PluginError, OSError) as error:
            log(str(error))
            log("no receipt was written, and an earlier one may be outdated. That does not affect the cluster")
    return exit_code


def halt(kubectl: Kubectl, node_name: str | None) -> None:
    """Pause a running rollout, and wait until no machine is being updated.

    `nodebake update rollback` does the same, but its connection would not survive the restarts that it waits for. This
    function waits without a pod, so it also works if the cluster has only one control plane.
    """
    rollout = last_rollout(kubectl)
    if rollout.get("state") not in WORKING_STATES and not rollout.get("assignments"):
        return
    log("pausing the rollout first. If no rollback follows, run: kubectl nodebake update resume")
    failures = 0
    last_names = ""
    for rollout, _ in rollout_states(kubectl):
        if rollout["state"] in WORKING_STATES:
            if failures == PAUSE_ATTEMPTS:
                raise PluginError(f"cannot pause the rollout: see the errors above\n  -> try again, or {USE_A_LOGIN}")
            if not try_to_pause(kubectl, node_name):
                failures += 1
                time.sleep(PAUSE_RETRY_S)
        elif not rollout["assignments"]:
            return
        elif (names := shorten(", ".join(rollout["assignments"]), 80)) != last_names:
            log(f"waiting for {names}. If a machine hangs, run first: kubectl nodebake update abort")
            last_names = names


def try_to_pause(kubectl: Kubectl, node_name: str | None) -> bool:
    try:
        return run_command(kubectl, node_name, Request(parse(["update", "pause"]))) == 0
    except PluginError as error:
        log(str(error))
        return False


# ---- read-only access


def grant(kubectl: Kubectl, arguments: argparse.Namespace) -> int:
    """Write a kubeconfig that can read only the published status, and return the exit code."""
    if "--help" in arguments.options:
        print(f"usage: {GRANT_USAGE}\n\n{GRANT_HELP}")
        return 0
    if len(arguments.operands) != 1 or arguments.options or arguments.node:
        raise PluginError(f"cannot grant access: unexpected arguments. Run: {GRANT_USAGE}")
    name = arguments.operands[0]
    if not READER_NAME.fullmatch(name):
        raise PluginError(f"cannot grant access to {name!r}: use up to 31 lowercase letters, digits, dots and hyphens")
    binding = f"{READER}:{name}"
    revoke = f"kubectl -n kube-system delete rolebinding {binding}"
    if kubectl.get(f"/apis/{RBAC}/v1/namespaces/kube-system/rolebindings/{binding}", may_be_missing=True):
        raise PluginError(f"cannot grant access: {name} already has a kubeconfig\n  -> to revoke it first: {revoke}")
    user = f"{binding}:{os.urandom(8).hex()}"  # a later grant of the same name must not revive this certificate
    path = arguments.output or Path(f"{name}.reader.conf")
    with new_private_file(path) as file:
        key = openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
        certificate = sign(kubectl, openssl("req", "-new", "-key", "/dev/stdin", "-subj", f"/CN={user}", stdin=key))
        json.dump(reader_kubeconfig(dict(kubectl.clusters()), binding, certificate, key), file, indent=1)
        file.flush()
        bind_reader(kubectl, binding, user)
    print(f"Wrote {path}, which expires on {expiry(to_der(certificate))}. Give it and kubectl-nodebake to {name}.")
    print(f"Within a minute, this works with that file: kubectl nodebake status --cluster\nTo revoke it: {revoke}")
    return 0


@contextmanager
def new_private_file(path: Path) -> Iterator[IO[str]]:
    """Create a file with the mode 0600, and delete it if the block fails."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        raise PluginError(f"cannot create {path}: {error.strerror}. Use --output with a new file") from None
    try:
        with os.fdopen(descriptor, "w") as file:
            yield file
    except BaseException:
        path.unlink()
        raise


def openssl(*words: str, stdin: bytes = b"") -> bytes:
    """Return the output of openssl. Python's standard library cannot generate a key."""
    if not shutil.which("openssl"):
        raise PluginError("cannot generate a key: this computer has no openssl. Install the package openssl")
    result = subprocess.run(["openssl", *words], input=stdin, capture_output=True)
    if result.returncode:
        raise PluginError(f"cannot run openssl {words[0]}: {result.stderr.decode(errors='replace').strip()}")
    return result.stdout


def sign(kubectl: Kubectl, request: bytes) -> str:
    """Have the cluster sign a request for a client certificate. Return the certificate as PEM in base64."""
    name = f"nodebake-reader-{os.urandom(5).hex()}"
    spec = {
        "request": base64.b64encode(request).decode(),
        "signerName": "kubernetes.io/kube-apiserver-client",
        "expirationSeconds": 365 * 24 * 3600,  # an update may not have applied the policy with this limit yet
        "usages": ["digital signature", "client auth"],
    }
    kind = {"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest"}
    manifest = json.dumps({**kind, "metadata": {"name": name}, "spec": spec})
    kubectl.run("request a certificate", "create", "--validate=false", "-f-", stdin=manifest)
    try:
        kubectl.run("approve the certificate", "certificate", "approve", name)
        deadline = time.monotonic() + SIGNING_S
        while not (certificate := kubectl.get(f"{SIGNING_REQUESTS}/{name}")["status"].get("certificate")):
            if time.monotonic() > deadline:
                remedy = "check kube-controller-manager with `sudo nodebake status` on the control planes"
                raise PluginError(f"cannot get a certificate within {SIGNING_S} s\n  -> {remedy}")
            time.sleep(0.2)
        return str(certificate)
    finally:
        with suppress(PluginError):  # Kubernetes deletes old requests too
            kubectl.run("delete the request", "delete", f"csr/{name}", "--wait=false")


def reader_kubeconfig(clusters: dict[str, Any], user: str, certificate: str, key: bytes) -> dict[str, Any]:
    credential = {"client-certificate-data": certificate, "client-key-data": base64.b64encode(key).decode()}
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": next(iter(clusters)),
        "clusters": [{"name": name, "cluster": cluster} for name, cluster in clusters.items()],
        "contexts": [{"name": name, "context": {"cluster": name, "user": user}} for name in clusters],
        "users": [{"name": user, "user": credential}],
    }


def bind_reader(kubectl: Kubectl, name: str, user: str) -> None:
    """Let a user read one ConfigMap. The role `view` would also show other ConfigMaps, logs and pods' variables."""
    rule = {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": [PUBLISHED], "verbs": ["get"]}
    role = {"apiVersion": f"{RBAC}/v1", "kind": "Role", "metadata": {"name": READER}, "rules": [rule]}
    binding = {
        "apiVersion": f"{RBAC}/v1",
        "kind": "RoleBinding",
        "metadata": {"name": name, "labels": {READER_LABEL: "true"}},
        "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": READER},
        "subjects": [{"apiGroup": RBAC, "kind": "User", "name": user}],
    }
    apply = ("apply", "--server-side", "--force-conflicts", "--validate=false", "-f-")
    kubectl.run("create the Role", *apply, stdin=json.dumps(role))
    kubectl.run("create the RoleBinding", "create", "--validate=false", "-f-", stdin=json.dumps(binding))


def show_published(kubectl: Kubectl, arguments: argparse.Namespace) -> int:
    """Print the answer that a control plane has published for a command, and return its exit code."""
    words = [arguments.command, *arguments.operands, *sorted(set(arguments.options))]
    is_published = words == ["backup", "list"] or words[:2] == ["status", "--cluster"]
    refusal = PluginError(
        "cannot run this command: it needs an administrator, and your kubeconfig is read-only\n"
        "  -> you can run `kubectl nodebake status --cluster [--json] [--strict]` and `kubectl nodebake backup list`"
    )
    if not is_published or arguments.node or arguments.output:
        raise refusal
    published = read_published(kubectl)
    answer = published["answers"].get(" ".join(words))
    if answer is None:
        raise refusal
    print(answer["output"], flush=True)
    log(f"checked on {utc(published['checked'])}. Only administrators see the reasons of problems")
    log(f"this kubeconfig expires on {expiry(kubectl.certificate)}")
    return int(answer["exit_code"])


def read_published(kubectl: Kubectl) -> Any:
    """Return the published document. An old one is an error, because the cluster may have failed since."""
    config_map = kubectl.get(f"{CORE}/configmaps/{PUBLISHED}", may_be_missing=True)
    remedy = "try again in a minute. Then ask an administrator to run: kubectl nodebake status --cluster"
    if not config_map:
        raise PluginError(f"cannot show the status: no control plane has published it yet\n  -> {remedy}")
    published = json.loads(gzip.decompress(base64.b64decode(config_map["binaryData"]["status.json.gz"])))
    if abs(time.time() - published["checked"]) > published["valid_s"]:
        times = f"the last check was on {utc(published['checked'])}, and this computer's clock says {utc(time.time())}"
        raise PluginError(f"cannot show a current status: {times}\n  -> {remedy}")
    return published


def utc(seconds: float) -> str:
    return time.strftime("%Y-%m-%d at %H:%M:%S UTC", time.gmtime(seconds))


# ---- the command line


def build_parser() -> argparse.ArgumentParser:
    """Return the parser. It refuses unknown options, because the audit log would get a --token."""
    description = "Run `nodebake` on a machine, with this computer's files. For details, add --help to a command."
    parser = argparse.ArgumentParser("kubectl nodebake", description=description, add_help=False, allow_abbrev=False)
    parser.set_defaults(options=[], kubectl=[])
    add = parser.add_argument
    add("command", choices=(*COMMANDS, "grant"), help="other commands need a login")
    add("operands", nargs="*", default=[], metavar="ARGUMENT")
    add("--node", metavar="NAME", help="the machine (default: a control plane)")
    add("--output", metavar="FILE", type=Path, help="with diagnose, backup, restore, grant: the file to write here")
    for name in ("--kubeconfig", "--context"):
        add(name, dest="kubectl", action="append", type=f"{name}={{}}".format, metavar="NAME", help="as in kubectl")
    for name in OPTIONS:
        add(name, dest="options", action="append", type=f"{name}={{}}".format, help=argparse.SUPPRESS)
    for name in FLAGS:
        add(name, dest="options", action="append_const", const=name, help=argparse.SUPPRESS)
    return parser


def parse(words: Sequence[str]) -> argparse.Namespace:
    """Parse a command line, or print the help and exit."""
    parser = build_parser()
    if set(words) <= {"-h", "--help"}:
        parser.print_help()
        parser.exit()
    return parser.parse_intermixed_args(words)


def main() -> int:
    """Run the plug-in, and return its exit code."""
    if not hasattr(signal, "SIGHUP"):
        log("cannot run on Windows\n  -> use a computer with Linux")
        return 1
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):  # delete the pod first
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda number, frame: sys.exit(128 + number))
    arguments = parse(sys.argv[1:])
    kubectl = Kubectl(arguments.kubectl)
    try:
        kubectl.load_contexts()
        kubectl.log_in()
        if kubectl.is_reader:
            return show_published(kubectl, arguments)
        if arguments.command == "grant":
            return grant(kubectl, arguments)
        if arguments.command == "receipt" and not {"--json", "--help"} & set(arguments.options):
            return receipt_on_request(kubectl, arguments)
        request = Request(arguments)
        if arguments.command == "status" and (day := expiry(kubectl.certificate)):  # machines cannot know the copy
            log(f"this kubeconfig expires on {day}. After an update, take the newest one from the build host")
        if request.control == "rollback" and not {"--dry-run", "--help"} & set(request.words):
            halt(kubectl, arguments.node)
        return run_to_the_end(kubectl, arguments.node, request)
    except PluginError as error:
        log(str(error))
    except OSError as error:
        log(f"cannot use {error.filename or 'a file'} on this computer: {error.strerror or error}")
    finally:
        kubectl.close()
    return 1


if __name__ == "__main__":
    sys.exit(main())
