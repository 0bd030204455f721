"""Ask the control planes for orders, act on them, and report: nodebake follow-updates"""

from __future__ import annotations

import hashlib
import json
import random
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import asdict, replace
from functools import cached_property
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, NoReturn

from ..content.client import Client, Unavailable, local, trust
from ..host import identity
from ..host.crypto import verify
from ..host.files import write_atomic
from ..host.system import System
from ..kube import api_servers
from ..kube.client import ApiError
from ..protocol import manifest, paths, versions
from ..protocol.errors import UpdateError
from ..protocol.manifest import Manifest
from ..protocol.paths import INSTALLED
from ..protocol.rollout import SEEN, MachineReport, Phase, Rollout, poll_interval
from ..protocol.types import Json
from ..status import collect
from . import prepare, switch

if TYPE_CHECKING:
    from .coordinator import Coordinator


def main() -> None:
    """Follow updates. A control plane coordinates them too. If either ends, systemd starts both again."""
    machine = identity.identity(System())
    switch.FOLDER.mkdir(mode=0o700, exist_ok=True)
    steps = [_Follower(machine).step, *([_Leader(machine.node).step] if machine.role == "control-plane" else [])]
    threads = [Thread(target=_repeat, args=(step,), daemon=True) for step in steps]
    for thread in threads:
        thread.start()
    while all(thread.is_alive() for thread in threads):
        time.sleep(10)


def _repeat(step: Callable[[], float]) -> NoReturn:
    """Call a function forever. It returns the seconds until the next call."""
    reported = ""
    while True:
        try:
            pause = step()
            reported = ""
        except (OSError, ApiError, UpdateError) as error:
            if str(error) != reported:
                print(f"waiting: {error}", flush=True)
            pause = 3
            reported = str(error)
        time.sleep(pause * random.uniform(0.8, 1))  # noqa: S311 - machines must not ask in step


class _Leader:
    """Runs the coordinator, once the cluster has had an update. Until then it needs no memory and sends no requests."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_needed = False

    @cached_property
    def _coordinator(self) -> Coordinator:
        from .coordinator import Coordinator

        return Coordinator(self._name, local(30))

    def step(self) -> float:
        self._is_needed = self._is_needed or "update/offered" in local(30).call("GET", "/entries")
        return 2 if self._is_needed and self._coordinator.reconcile() else 5


class _Follower:
    def __init__(self, machine: identity.Machine) -> None:
        self._machine = machine
        self._report = MachineReport()
        self._interval = poll_interval(0)
        self._update: tuple[str, Manifest] | None = None  # with its digest
        self._preparation: tuple[str, Future[None]] | None = None  # with its ticket
        self._background = ThreadPoolExecutor(1)

    def step(self) -> float:
        if (last := switch.load()).is_running:  # begin() may have been interrupted
            switch.resume(last)
        if self._machine.role == "worker" and not Path(paths.KUBELET_CERTIFICATE).exists():
            return self._interval
        planes = self._planes()
        with ThreadPoolExecutor(len(planes)) as pool:
            answers = list(filter(None, pool.map(self._exchange, planes)))
        self._interval = max((answer["interval"] for answer in answers), default=self._interval)
        offered = [Rollout.parse(answer["orders"]) for answer in answers if answer["orders"]]
        if not offered:
            self._report = MachineReport()  # the last one would become outdated
            return self._interval
        orders = max(offered, key=lambda orders: orders.sequence)
        before = self._report
        write_atomic(SEEN, json.dumps(asdict(orders)))
        try:
            report = self._act(orders, self._manifest(orders.manifest, planes), planes)
        except Unavailable as error:
            report = MachineReport(reason=str(error))
        except (UpdateError, OSError) as error:
            report = MachineReport(phase="refused", reason=str(error))
        is_watched = self._machine.role != "worker" and not (
            orders.is_finished or orders.halt or report.phase == "switching"
        )
        problem = "; ".join(collect.health(System())) if is_watched else ""
        self._report = MachineReport.parse(asdict(replace(report, ticket=orders.ticket, problem=problem)))
        if (report.phase, report.reason) != (before.phase, before.reason):
            print(f"{manifest.title(orders.serial)}: {report.phase}", report.reason, flush=True)
        return 0.5 if report.phase != before.phase else self._interval

    def _planes(self) -> list[Client]:
        """Return clients for the control planes of the payload and of the update. Any of them may lead."""
        addresses = {server.host for server in api_servers.listed(Path(paths.API_SERVERS).read_text())}
        if self._update:
            addresses |= {
                target.address for target in self._update[1].machines.values() if target.role == "control-plane"
            }
        is_worker = self._machine.role == "worker"
        context, token = (
            (trust(Path(paths.KUBELET_CERTIFICATE)), "")
            if is_worker
            else (trust(), manifest.token(Path(manifest.KEY).read_bytes()))
        )
        return [Client(address, context, 10, token) for address in sorted(addresses)]

    def _exchange(self, plane: Client) -> Json | None:
        try:
            return dict(plane.call("POST", f"/update/reports/{self._machine.node}", asdict(self._report)))
        except (Unavailable, ValueError, TypeError):
            return None

    def _manifest(self, digest: str, planes: Sequence[Client]) -> Manifest:
        if self._update is None or self._update[0] != digest:
            signed = prepare.download(planes, f"/update/manifest/{self._machine.node}")
            if hashlib.sha256(signed).hexdigest() != digest:
                raise Unavailable("a control plane has sent the manifest of another update")
            self._update = digest, verify(signed)
        return self._update[1]

    def _act(self, orders: Rollout, update: Manifest, planes: Sequence[Client]) -> MachineReport:
        """Find out what this machine has to do, and begin if it is its turn."""
        last = switch.load()
        if last.is_running:
            return MachineReport(phase="switching")
        report = self._assess(orders, update, last, planes)
        turn = orders.turns.get(self._machine.node)
        following = replace(last, ticket=orders.ticket, timeout=orders.timeout)
        if (report.phase, turn) == ("emulating", "finish"):
            switch.begin(replace(following, action="finish"))
        elif (report.phase, turn) == ("stale", "renew"):
            switch.begin(replace(following, action="renew", renewed=update.keys.number))
        elif report.phase == "ready" and turn in ("switch", "finish") and orders.mode == "back":
            switch.begin(replace(following, action="back"))
        elif report.phase == "ready" and turn in ("switch", "finish"):
            following = replace(following, serial=update.serial, new=update.versions, old=versions.installed())
            target = update.machines[self._machine.node].node_files
            switch.begin(replace(following, action="forward", target=target, old_release=switch.current()[0]))
        else:
            if report.phase in ("done", "skipped") and (self._preparation is None or self._preparation[1].done()):
                self._preparation = None
                prepare.discard()
            return report
        return MachineReport(phase="switching")

    def _assess(
        self, orders: Rollout, update: Manifest, last: switch.Switch, planes: Sequence[Client]
    ) -> MachineReport:
        role = self._machine.role
        (release, digest) = switch.current()
        now = versions.installed()
        if last.phase == "failed" and last.ticket == orders.ticket:
            return MachineReport(phase="failed", reason=last.reason)
        if not digest:
            raise UpdateError("an installation has not finished there. On that machine: nodebake status")
        is_updated = digest == update.machines[self._machine.node].node_files
        has_switched = is_updated and last.target == digest and release != last.old_release
        is_final = has_switched and versions.is_final(role, last.old, now, is_emulating=bool(switch.emulated()))
        if orders.mode == "back":
            if is_final:
                raise UpdateError("it has stored data in the format of a new minor version, and cannot go back")
            return (
                MachineReport(phase="ready", needs_drain=versions.needs_drain(role, now, last.old))
                if has_switched
                else MachineReport(phase="done")
            )
        if is_updated:
            is_renewed = (last.action, last.phase, last.renewed) == ("renew", "done", update.keys.number)
            is_stale = update.keys.needs_renewal and Path(paths.KUBELET_CERTIFICATE).exists() and not is_renewed
            return MachineReport(
                phase="emulating" if switch.emulated() else "stale" if is_stale else "done", is_final=is_final
            )
        is_reverted = (last.phase, last.digest) == ("failed", digest)
        is_from_last_round = (last.serial, last.target) == (update.serial, digest)
        if Path(INSTALLED).stat().st_mtime > orders.started and not (is_reverted or is_from_last_round):
            return MachineReport(phase="skipped")
        phase: Phase = "ready" if self._is_prepared(orders.ticket, update, planes) else "preparing"
        return MachineReport(phase=phase, needs_drain=versions.needs_drain(role, now, update.versions))

    def _is_prepared(self, ticket: str, update: Manifest, planes: Sequence[Client]) -> bool:
        """Prepare in the background, so that reports go on. Raises the errors of prepare()."""
        if self._preparation is None or self._preparation[0] != ticket:
            self._preparation = ticket, self._background.submit(prepare.prepare, update, planes)
        work = self._preparation[1]
        if wait([work], timeout=4).not_done:
            return False
        if error := work.exception():
            if isinstance(error, Unavailable):
                self._preparation = None
            raise error.with_traceback(None)
        return True
