"""Update thousands of simulated machines with the real coordinator, content service and API server.

README.md describes what is measured.
"""

import hashlib
import json
import os
import random
import shutil
import ssl
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from math import ceil, inf
from pathlib import Path

from nodebake.agent.content.client import Client, ContentError, client_context
from nodebake.agent.controller.objects import object_record
from nodebake.agent.kube.resources import CONFIG_MAPS, NODES
from nodebake.agent.update.coordinator import scheduler
from nodebake.agent.update.machine import assessment
from nodebake.builder.artifacts import payload
from nodebake.builder.credentials import store
from nodebake.builder.credentials.profiles import CONTENT_CA, PKI
from nodebake.builder.render import overlays
from nodebake.protocol import paths
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rollout import (
    CONFIG_MAP,
    WORKING_STATES,
    MachineReport,
    Phase,
    Rollout,
    RolloutState,
    poll_interval,
)
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.update_round import MachineEntry, UpdateRound
from tests.bench import flood, table
from tests.bench.measure import Goal
from tests.conftest import ROOT
from tests.support.compatibility.previous_release import PREVIOUS
from tests.support.content_service import content
from tests.support.content_service.machine_reports import report_body
from tests.support.kubernetes import plane
from tests.support.machines.layout import Running

MACHINES = 5_000
ACTIVATION_S = 30.0
BATCH_PERCENT = 10
_CONNECTIONS = 48  # all machines have the same address here, and one address gets 64 requests at a time
_STUCK_S = 600  # without progress; the deadlines of the rollout itself are up to an hour


class SimulatedFollower:
    """A machine that reports like update/machine/follower.py, and whose activation only takes time.

    Attributes:
        due: Monotonic time of the next report.
        phase: The machine's phase.
        activations: How often the machine has begun an activation.
        failed_requests: How often the content service has not answered.
    """

    def __init__(self, name: str, client: Client, activation_s: float, interval: float) -> None:
        self.due = time.monotonic() + random.uniform(0, interval)  # noqa: S311 - not a secret
        self.phase = Phase.PREPARING
        self.activations = 0
        self.failed_requests = 0
        self._name = name
        self._client = client
        self._activation_s = activation_s
        self._interval = interval
        self._report = MachineReport()
        self._activation_end = inf

    def poll(self) -> None:
        previous = self._report
        try:
            self._exchange()
        except ContentError:
            self.failed_requests += 1
        delay = self._interval * random.uniform(0.8, 1) if self._report == previous else 0.1  # noqa: S311
        self.due = max(min(time.monotonic() + delay, self._activation_end), time.monotonic() + 0.1)

    def _exchange(self) -> None:
        answer = self._client.poll(f"/update/reports/{self._name}", report_body(self._report))
        self._interval = answer["interval"]
        if not answer["rollout"]:
            return
        rollout = Rollout.parse(answer["rollout"])
        if self.phase == Phase.PREPARING:
            self._client.send("GET", f"/update/manifest/{self._name}")
            self.phase = Phase.READY
        if time.monotonic() >= self._activation_end:
            self.phase = Phase.DONE
            self._activation_end = inf
        if assessment.next_action(rollout, self._name, self.phase, 0):
            self.phase = Phase.ACTIVATING
            self.activations += 1
            self._activation_end = time.monotonic() + self._activation_s
        self._report = MachineReport(rollout.attempt_id, self.phase, needs_drain=self.phase == Phase.READY)


def main(build_host: str, machines: int = MACHINES) -> None:
    """Write build/bench/rollout.md and rollout.json, and print the former."""
    folder = ROOT / "build" / "bench"
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="rollout-", dir=folder) as temporary:
        programs = flood.obtain_programs(Path(temporary))
        goals, facts = compare(Path(temporary), programs, machines, ACTIVATION_S)
    lines = [*table.rows(goals), "", f"{machines} workers, one round; {build_host}.", ""]
    text = "\n".join([*lines, *(f"- {name}: {value}" for name, value in facts.items())])
    (folder / "rollout.md").write_text(text + "\n")
    results = {"goals": table.facts(goals), "facts": facts, "admin": build_host}
    (folder / "rollout.json").write_text(json.dumps(results, indent=1) + "\n")
    print(text)


def compare(folder: Path, programs: Path, machines: int, activation_s: float) -> tuple[list[Goal], dict[str, str]]:
    """Measure the working tree and then the previous release, each in a new process with a new cluster."""

    def run_round(name: str, source: Path) -> tuple[list[Goal], dict[str, str]]:
        (folder / name).mkdir()
        script = source / "tests/bench/rollout_round.py"  # each release's script imports its own helpers
        arguments = map(str, (script, folder / name, programs, machines, activation_s))
        environment = {**os.environ, "PYTHONPATH": f"{source}/recipes:{source}"}
        subprocess.run([sys.executable, "-P", *arguments], cwd=source, env=environment, check=True)
        rows, details = json.loads((folder / name / "result.json").read_text())
        flood.tell(f"{name}: {details}")
        return [Goal(**row) for row in rows], details

    PREVIOUS.extract(folder / "source")
    goals, facts = run_round("current", ROOT)
    previous_goals, previous_facts = run_round("previous", folder / "source")
    release = f"release {PREVIOUS.version}"
    ratio = replace(goals[0], reference=previous_goals[0].measured, limit=1.05, against=release)
    return [ratio, *goals], facts | {f"{release}, {name}": value for name, value in previous_facts.items()}


def measure(stand: plane.Stand, activation_s: float) -> tuple[list[Goal], dict[str, str]]:
    """Run one rollout, and check that it has updated each machine once and left no Node cordoned."""
    _prepare_cluster(stand)
    with stand.machine.running("nodebake-content.service") as service:
        service.until("serving")
        fields = {"manifest": _upload_manifest(stand), "generation": 1, "leader": "control-1"}
        fields |= {"batch_percent": BATCH_PERCENT, "timeout": 600}
        followers = _followers(stand, activation_s)
        with _program(stand, "coordinate", "control-1") as first, _program(stand, "coordinate", "control-2") as second:
            started = time.monotonic()
            processor_before = time.process_time()
            waits = defaultdict[str, float](float)
            with _program(stand, "start", json.dumps(fields)) as command:
                sizes = _follow(stand, followers, len(followers) // 2, [service, first, second], command, waits)
                command_memory = int(command.said.split()[-1])
            coordinator_memory = flood.memory(first.process)
            first.process.kill()
            sizes += _follow(stand, followers, None, [service, second], command, waits)
            seconds = time.monotonic() - started
            coordinator_memory = max(coordinator_memory, flood.memory(second.process))
        content_memory = flood.memory(service.process)
        content_seconds = flood.processor(service.process)
    assert {(follower.phase, follower.activations) for follower in followers} == {(Phase.DONE, 1)}
    assert not [node for node in stand.admin.items(NODES) if node["spec"].get("unschedulable")]
    workers = len(followers) - 1
    batch_size = min(max(workers * BATCH_PERCENT // 100, 1), scheduler.MAX_BATCH)
    batches = 2 + ceil((workers - 1) / batch_size)  # with the control plane and the canary
    goals = [
        Goal("the time that coordination adds", seconds - batches * activation_s, 600, 1, "the goal"),
        Goal("the coordinator's memory", coordinator_memory, 300e6, 1, "300 MB", "MB"),
        Goal("the content service's memory", content_memory, 300e6, 1, "300 MB", "MB"),
        Goal("the command's memory", command_memory, 300e6, 1, "300 MB", "MB"),
        Goal("the rollout's ConfigMap", max(sizes), 1 << 20, 1, "1 MiB", "MB"),
    ]
    facts = {
        "whole rollout": f"{seconds:.0f} s, with {batches} batches of {activation_s:g} s",
        "waited for": ", ".join(f"{kind} {total:.0f} s" for kind, total in waits.items()),
        "last leader": Rollout.parse(json.loads(_stored_rollout(stand))).leader,
        "processor time of the content service": f"{content_seconds:.0f} s",
        "processor time of the simulated machines": f"{time.process_time() - processor_before:.0f} s",
        "TLS": ssl.OPENSSL_VERSION,
        "failed requests": str(sum(follower.failed_requests for follower in followers)),
    }
    return goals, facts


def _prepare_cluster(stand: plane.Stand) -> None:
    """Apply the objects, register the Nodes, and let Python import the control plane's agent as `nodebake.agent`."""
    artifact = stand.artifact(1)
    shutil.copytree(artifact, stand.machine.path("/etc/nodebake"), dirs_exist_ok=True)
    stand.machine.path(paths.SIGNING_PUBLIC_KEY).write_bytes(stand.secrets.signing.public_pem)
    with stand.daemon(artifact, flood.PATIENCE):
        stand.applied(1, 600)
    for entry in object_record.get(stand.admin).entries.values():
        if entry.path.startswith("/apis/apps/"):  # without kubelets, the rollout would wait for the add-ons
            stand.remove(entry.path)
    for node in stand.cluster.nodes:
        stand.admin.call("POST", NODES, {"metadata": {"name": node.name}})
    current = stand.machine.path(overlays.CURRENT)
    (current / "__init__.py").touch()
    (stand.folder / "nodebake").symlink_to(current / "nodebake")


def _upload_manifest(stand: plane.Stand) -> str:
    """Give a signed manifest of the real size to the content service, and return its digest."""
    machines = {}
    for node in stand.cluster.nodes:
        digest = hashlib.sha256(node.name.encode()).hexdigest()
        address = str(node.address)
        machines[node.name] = MachineEntry(node.role, node.arch, address, digest, 9999, 99999, 0, 9999)
    manifest = UpdateRound(Lineage(Generation(1)), payload.versions(stand.cluster), Keys(), machines)
    signed = store.sign_manifest(stand.secrets, manifest.as_manifest())
    digest = hashlib.sha256(signed).hexdigest()
    root = _client(stand, [stand.machine.path(f"{PKI}/content.{kind}") for kind in ("crt", "key")])
    root.send("PUT", f"/blobs/{digest}", signed)
    root.call("PUT", "/entries/update/started", [digest])
    return digest


def _client(stand: plane.Stand, certificate: Sequence[Path]) -> Client:
    context = client_context(*certificate, authority=stand.machine.path(CONTENT_CA))
    return Client(stand.machine.localhost, context, 10)


def _followers(stand: plane.Stand, activation_s: float) -> list[SimulatedFollower]:
    clients = {}
    for node in stand.cluster.nodes:
        if node.role == "worker":
            clients[node.name] = _client(stand, [content.certificate(stand.machine, f"system:node:{node.name}")])
        else:
            clients[node.name] = _client(stand, [content.machine_certificate(stand.machine, node.name)])
    interval = poll_interval(len(clients))
    return [SimulatedFollower(name, client, activation_s, interval) for name, client in clients.items()]


@contextmanager
def _program(stand: plane.Stand, *arguments: str) -> Iterator[Running]:
    command = [sys.executable, "-BP", str(Path(__file__).with_name("rollout_programs.py")), *arguments]
    environment = {**os.environ, "PYTHONPATH": str(stand.folder)}
    log = stand.folder / f"{arguments[0]}-{time.monotonic_ns()}.log"
    with log.open("wb") as out:
        process = subprocess.Popen(command, stdout=out, stderr=subprocess.STDOUT, env=environment, cwd=stand.folder)
    try:
        yield Running(process, log)
    finally:
        process.kill()
        process.wait()


def _stored_rollout(stand: plane.Stand) -> str:
    config_map = stand.found(f"{CONFIG_MAPS}/{CONFIG_MAP}")
    return str(config_map["data"]["rollout"]) if config_map else ""


def _follow(
    stand: plane.Stand,
    followers: Sequence[SimulatedFollower],
    enough: int | None,
    daemons: Sequence[Running],
    command: Running,
    waits: defaultdict[str, float],
) -> list[int]:
    """Let the machines poll until the rollout has finished, or `enough` are done. Return its sizes in bytes.

    The seconds of each kind of wait are added to `waits`.
    """
    sizes = []
    polls: list[Future[None]] = []
    with ThreadPoolExecutor(_CONNECTIONS) as pool:
        while enough is None or sum(follower.phase == Phase.DONE for follower in followers) < enough:
            began = time.monotonic()
            for _ in range(10):
                now = time.monotonic()
                for follower in followers:
                    if follower.due <= now:
                        follower.due = inf
                        polls.append(pool.submit(follower.poll))
                time.sleep(0.1)
            polls = [poll for poll in polls if not poll.done() or poll.result()]  # result() raises a poll's error
            for daemon in daemons:
                assert daemon.process.poll() is None, daemon.said
            assert not command.process.poll(), command.said
            if text := _stored_rollout(stand):
                sizes.append(len(text))
                rollout = Rollout.parse(json.loads(text))
                waits[rollout.waiting_for] += time.monotonic() - began
                if rollout.state == RolloutState.FINISHED:
                    break
                assert rollout.state in WORKING_STATES and rollout.waited < _STUCK_S, rollout.message
    return sizes
