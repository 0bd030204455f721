#!/usr/bin/env python3
"""kubectl nodebake: run a machine's `nodebake` command through the Kubernetes API, with only a kubeconfig.

The build copies this file to kubectl-nodebake, so it may use only kubectl and the standard library of Python 3.9.
The plug-in starts a privileged pod, and sends its own source through `kubectl exec`. On the machine, serve() runs in a
systemd unit. Machines therefore need no support for the plug-in.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from enum import IntEnum
from itertools import chain, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from textwrap import shorten
from typing import IO, Any

COMMANDS = ("status", "health", "diagnose", "update", "reboot", "admit", "backup", "restore", "free", "images")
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
PYTHON = "/opt/nodebake/current/bin/python3.13"
ON_HOST = ("/usr/bin/nsenter", "--target=1", "--mount", "--root", "--wd", "--")
ROLLOUT = "configmap/nodebake-update"
ROLLOUT_STARTED = re.compile(rb"^([\w ]+\? \[y/N\] )?The rollout continues if .*\n", re.MULTILINE)
BUNDLE_STORED = b"\nthe update bundle is stored\n"
NO_ACCESS = re.compile("x509|Forbidden|logged in")
USE_A_LOGIN = "log in at the machine's console or with SSH, and run `sudo nodebake` there"
WHICH_KUBECONFIG = (
    "After doit rekey, your old kubeconfig starts the update: see build/*/replaced. Once the plan is confirmed, use\n"
    "     the new NAME.conf, or NAME.rotation.conf while a CA rotation is unfinished. If your kubeconfig has expired,\n"
    "     take the newest NAME.conf from the build host"
)
START_S = 120  # for the pod to start, and again for the plug-in to connect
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


# ---- on the workstation


def log(text: str) -> None:
    print(f"kubectl nodebake: {text}", file=sys.stderr, flush=True)


def time_left(done: int, remaining: int, started: float) -> str:
    """Return an estimate to append to a progress line, or "". `started` is from time.monotonic()."""
    if done <= 0 or remaining <= 0:
        return ""
    minutes, seconds = divmod(round((time.monotonic() - started) * remaining / done), 60)
    return f", about {minutes} min {seconds} s left"


class Kubectl:
    """kubectl with the operator's kubeconfig, in the namespace kube-system.

    Unless the operator names a context, a failed read is repeated with the cluster's other contexts. Later requests use
    the context that has answered.
    """

    def __init__(self, options: Sequence[str]) -> None:
        self._options = options
        self._contexts: list[str] = []  # the first is in use

    @property
    def command(self) -> list[str]:
        context = [f"--context={name}" for name in self._contexts[:1]]
        return ["kubectl", "--namespace=kube-system", *self._options, *context]

    def load_contexts(self) -> None:
        """Read the kubeconfig, and begin with its current context."""
        self._contexts = []
        if not any(option.startswith("--context=") for option in self._options):
            config = self.run("read the kubeconfig", "config", "view", "--raw", "--output=json")
            self._contexts = cluster_contexts(json.loads(config))

    def expiry(self) -> str:
        """Return the day when the kubeconfig's client certificate expires, or "" if it contains none."""
        field = "{.users[0].user.client-certificate-data}"
        data = self.run("read the kubeconfig", "config", "view", "--raw", "--minify", f"--output=jsonpath={field}")
        with suppress(ValueError, IndexError):
            pem = base64.b64decode(data)
            if match := NOT_AFTER.search(base64.b64decode(pem.split(b"-----")[2])):
                return "20" + b"-".join(match.groups()).decode()
        return ""

    def avoid(self, machines: Collection[str]) -> None:
        """Use the API servers of these machines last. A control plane's context is named CLUSTER-MACHINE."""
        self._contexts.sort(key=lambda context: any(context.endswith(f"-{name}") for name in machines))

    def run(self, action: str, *words: str, stdin: str | None = None) -> str:
        """Return kubectl's output, or raise a PluginError that names `action`."""
        command = [*self.command, "--request-timeout=20s", *words]
        result = subprocess.run(command, input=stdin, capture_output=True, text=True)
        if result.returncode:
            reason = result.stderr.strip().rpartition("\n")[2]
            remedy = f"check your kubeconfig, or wait if an update is restarting the API server. Or {USE_A_LOGIN}"
            if NO_ACCESS.search(reason):
                remedy += f".\n     {WHICH_KUBECONFIG}"
            raise PluginError(f"cannot {action}: {reason}\n  -> {remedy}")
        return result.stdout

    def get(self, *words: str) -> Any:
        """Return the result of `kubectl get`, or None if it is empty."""
        errors = []
        for _ in range(len(self._contexts) or 1):
            try:
                return json.loads(self.run(f"read {words[0]}", "get", "--output=json", *words) or "null")
            except PluginError as error:
                errors.append(error)
                self._contexts = self._contexts[1:] + self._contexts[:1]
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


def last_rollout(kubectl: Kubectl) -> Any:
    """Return the stored rollout, or {}. A damaged ConfigMap must not block the commands that replace it."""
    config_map = kubectl.get(ROLLOUT, "--ignore-not-found")
    try:
        return dict(json.loads(config_map["data"]["rollout"]))
    except (TypeError, KeyError, ValueError):
        return {}


def condition(node: Any, name: str) -> str:
    return next((item["status"] for item in node["status"].get("conditions", ()) if item["type"] == name), "Unknown")


def choose_nodes(kubectl: Kubectl, name: str | None, *, prefers_leader: bool) -> list[Any]:
    """Return the named Node, or the control planes with the best one first.

    An update may restart a machine's kubelet and API server, and either restart would end `kubectl exec`.

    Args:
        prefers_leader: The command needs the machine's own API server, which has worked on the rollout's leader.
    """
    selector = f"--field-selector=metadata.name={name}" if name else "--selector=node-role.kubernetes.io/control-plane"
    nodes = [node for node in kubectl.get("nodes", selector)["items"] if condition(node, "Ready") != "Unknown"]
    if not nodes:
        problem = f"cannot reach {name or 'a control plane'}: no such Node has a running kubelet"
        raise PluginError(f"{problem}\n  -> choose a name from `kubectl get nodes`, or {USE_A_LOGIN}")
    rollout = last_rollout(kubectl)
    busy = rollout.get("assignments", {})
    kubectl.avoid(busy)

    def drawbacks(node: Any) -> tuple[bool, ...]:
        machine = node["metadata"]["name"]
        is_follower = prefers_leader and machine != rollout.get("leader")
        return condition(node, "Ready") != "True", machine in busy, "unschedulable" in node["spec"], is_follower

    return sorted(nodes, key=drawbacks)


def job(name: str, node: Any, image: str, *, is_restore: bool = False) -> dict[str, Any]:
    """Return a Job that ends after the unit `name`. Kubernetes then deletes the Job, even if the plug-in was killed."""
    mounts = {"usr": "/usr", "lib": "/usr/lib"}  # the pause image has neither nsenter nor libraries
    if node["status"]["nodeInfo"]["architecture"] == "amd64":
        mounts["lib64"] = "/usr/lib64"
    is_active = f"systemctl --quiet is-active {name}"
    wait_for_start = f"timeout {START_S} sh -c 'until {is_active}; do sleep 1; done'"
    wait_for_unit = f"{wait_for_start}; while {is_active}; do sleep 5; done; sleep {LINGER_S}"
    container = {
        "name": "nodebake",
        "image": image,
        "command": [*ON_HOST, "/bin/sh", "-c", wait_for_unit],
        "env": [{"name": "PATH", "value": "/usr/bin"}],  # that of the image does not fit the host
        "securityContext": {"privileged": True, "runAsUser": 0, "runAsGroup": 0},
        "volumeMounts": [{"name": folder, "mountPath": f"/{folder}", "readOnly": True} for folder in mounts],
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
        "volumes": [{"name": folder, "hostPath": {"path": path}} for folder, path in mounts.items()],
    }
    if condition(node, "DiskPressure") == "True":  # not always, because a critical pod may displace a workload
        pod["priorityClassName"] = "system-node-critical"
    spec = {"backoffLimit": 0, "ttlSecondsAfterFinished": 0, "template": {"spec": pod}}
    if not is_restore:  # a large one can take days, and would begin anew each time
        spec["activeDeadlineSeconds"] = JOB_S
    metadata = {"name": name, "labels": {"job-name": name}}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec}


@contextmanager
def running_pod(kubectl: Kubectl, name: str, node: Any, *, is_restore: bool) -> Iterator[str]:
    """Create the Job `name`, yield the name of its pod, and delete both."""
    image = kubectl.get("daemonset/nodebake-probe")["spec"]["template"]["spec"]["containers"][0]["image"]
    selector = f"--selector=job-name={name}"
    running = ("pods", selector, "--field-selector=status.phase=Running")
    manifest = job(name, node, image, is_restore=is_restore)
    try:
        kubectl.run("create a Job", "create", "--validate=false", "-f-", stdin=json.dumps(manifest))
        deadline = time.monotonic() + START_S
        while not (pods := kubectl.get(*running)["items"]):
            if time.monotonic() > deadline:
                remedy = f"see `kubectl -n kube-system events | grep {name}`. Or {USE_A_LOGIN}"
                raise PodError(f"cannot start a pod within {START_S} s\n  -> {remedy}")
            time.sleep(0.5)
        yield pods[0]["metadata"]["name"]
    finally:
        with suppress(PluginError):
            kubectl.run("delete the Job", "delete", "jobs,pods", selector, "--timeout=20s")


@contextmanager
def connected(kubectl: Kubectl, node: Any, words: Sequence[str]) -> Iterator[Channel]:
    """Yield a channel to serve(). The command's words are arguments of `kubectl exec`, so the audit log has them."""
    name = f"kubectl-nodebake-{os.urandom(5).hex()}"
    source = Path(__file__).read_bytes()
    unit = ["/usr/bin/systemd-run", f"--unit={name}", "--quiet", "--collect", "--pipe", "--setenv=HOME=/root"]
    unit += ["--property=PrivateTmp=yes", "--working-directory=/var/tmp", "--setenv=OPENSSL_CONF=/dev/null"]
    unit += [PYTHON, "-BIc", f"import sys; __name__ = 'machine'; exec(sys.stdin.buffer.read({len(source)})); serve()"]
    unit += [word.replace("$", "$$") for word in words]  # systemd expands variables
    log(f"running on {node['metadata']['name']}")
    with running_pod(kubectl, name, node, is_restore=words[0] == "restore") as pod:
        command = [*kubectl.command, "exec", "--stdin", pod, "--", *ON_HOST, *unit]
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


def size_of(path: Path) -> int:
    with path.open("rb") as file:  # unlike stat(), this refuses an unreadable file before the upload
        return file.seek(0, os.SEEK_END)


class Request:
    """A command for the machine, and the workstation's files that it reads and writes.

    Attributes:
        words: The arguments of `nodebake`.
        download: Where to save the file that the command writes, or None.
        control: The word of CONTROLS that follows `update`, or "".
        may_ask: Whether the command may read an answer from standard input.
    """

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.words: list[str] = [arguments.command, *arguments.operands]
        self.download: Path | None = None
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
            self._add_blobs(Path(self.words[1]))
            self.words[1] = self._add_upload(Path(self.words[1]))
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
    if state == "finished" and not rollout["is_reboot"]:
        print(f"Carry back to the build host: doit update since={rollout['generation']}")
    return 0


def run_command(kubectl: Kubectl, node_name: str | None, request: Request) -> int | None:
    """Run a command on the first machine where a pod starts. Return the result of receive_result()."""

    def run_on(node: Any) -> int | None:
        with connected(kubectl, node, request.words) as channel:
            request.send(channel)
            if request.may_ask:
                threading.Thread(target=send_answers, args=[channel], daemon=True).start()
            return receive_result(channel, request.download)

    *preferred, last = choose_nodes(kubectl, node_name, prefers_leader=bool(request.control))
    for node in preferred:
        try:
            return run_on(node)
        except PodError:
            log(f"no pod has started on {node['metadata']['name']}, trying another control plane")
    return run_on(last)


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


def parse(words: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. Unknown options are refused, because the audit log would get a --token."""
    description = "Run `nodebake` on a machine, with this computer's files. For details, add --help to a command."
    parser = argparse.ArgumentParser("kubectl nodebake", description=description, add_help=False, allow_abbrev=False)
    parser.set_defaults(options=[], kubectl=[])
    add = parser.add_argument
    add("command", choices=COMMANDS, help="other commands need a login")
    add("operands", nargs="*", default=[], metavar="ARGUMENT")
    add("--node", metavar="NAME", help="the machine (default: a control plane)")
    add(
        "--output", metavar="FILE", type=Path, help="with diagnose, backup, restore: the file to write on this computer"
    )
    for name in ("--kubeconfig", "--context"):
        add(name, dest="kubectl", action="append", type=f"{name}={{}}".format, metavar="NAME", help="as in kubectl")
    for name in OPTIONS:
        add(name, dest="options", action="append", type=f"{name}={{}}".format, help=argparse.SUPPRESS)
    for name in FLAGS:
        add(name, dest="options", action="append_const", const=name, help=argparse.SUPPRESS)
    if set(words) <= {"-h", "--help"}:
        parser.print_help()
        parser.exit()
    return parser.parse_intermixed_args(words)


def main() -> int:
    """Run the plug-in, and return its exit code."""
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):  # delete the pod first
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda number, frame: sys.exit(128 + number))
    arguments = parse(sys.argv[1:])
    kubectl = Kubectl(arguments.kubectl)
    try:
        request = Request(arguments)
        kubectl.load_contexts()
        if arguments.command == "status" and (day := kubectl.expiry()):  # the machines cannot know which copy is in use
            log(f"this kubeconfig expires on {day}. After an update, take the newest one from the build host")
        if request.control == "rollback" and not {"--dry-run", "--help"} & set(request.words):
            halt(kubectl, arguments.node)
        exit_code = run_command(kubectl, arguments.node, request)
        return follow(rollout_states(kubectl)) if exit_code is None else exit_code
    except PluginError as error:
        log(str(error))
    except OSError as error:
        log(f"cannot use {error.filename or 'a file'} on this computer: {error.strerror or error}")
    return 1


if __name__ == "__main__":
    sys.exit(main())
