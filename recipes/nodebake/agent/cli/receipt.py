"""The command `nodebake receipt`, which tells the build host what this site runs."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.updates import deadlines
from nodebake.protocol.updates.receipt import MAX_TEXT, Machines, Receipt, Release, file_name
from nodebake.protocol.updates.target import ClusterTarget, Position, latest

from ..host import files, generations
from ..host.identity import identity
from ..host.system import System
from ..status.cluster.overview import Kind, Overview, Problem
from . import cluster_status, machine_rows
from .machine_rows import MachineRow
from .requirements import local_content_service

log = logging.getLogger(__name__)

_PLUGIN_UNIT = "/kubectl-nodebake-"  # in the name of the cgroup in which the plug-in runs a command


def receipt(directory: Path | None, *, as_json: bool) -> None:
    """Write the receipt into a directory, by default the current one, or print the receipt."""
    if as_json and directory:
        raise UsageError("--json prints the receipt, and writes no file", "Remove --json or the directory")
    local_content_service()
    if as_json:
        print(read(System()).to_json(), end="")
    else:
        _write(System(), directory or Path())


def leave_next_to(system: System, bundle: Path) -> None:
    """Write the receipt after an update. A failure is only printed, and never changes the update's exit code."""
    if _PLUGIN_UNIT in (system.text("/proc/self/cgroup") or ""):
        return  # the plug-in's bundle is a temporary copy, and the plug-in writes the receipt next to the original
    try:
        if bundle.is_file():
            _write(system, bundle.parent)
    except AgentError as error:
        print(f"No receipt was written: {error}")
    except Exception as error:  # the media may be gone, and the update may have replaced this agent's modules
        print(f"No receipt was written: {error}\n  -> To try again, run: sudo nodebake receipt DIRECTORY")


def read(system: System) -> Receipt:
    """Return the state of the site, or raise AgentError. A broken cluster has a receipt too, which counts problems."""
    target = _target(system)
    rows, overview = _status()
    machine = identity(system)
    head = generations.of_node_files(system)
    expiry = deadlines.first(deadlines.in_facts(head.facts if head else {}))
    # A restored etcd may name a generation that the reinstalled machines have never had.
    base = None if target.is_restored else target.last_finished
    return Receipt(
        cluster=machine.cluster,
        cluster_id=machine.cluster_id,
        written=datetime.now(UTC).replace(microsecond=0),
        generation=target.build.generation,
        is_finished=target.is_finished,
        is_rollback=target.is_rollback,
        base=base.generation if base else None,
        is_base_installed=base is not None and not base.bundle,
        sequence=target.sequence,
        kubernetes=target.build.kubernetes,
        machines=_count(rows),
        problems=dict(Counter(problem.kind.value for problem in overview.problems)),
        has_backup_target=bool(system.exists(paths.BACKUP_TARGET)),
        last_backup=_last_backup(overview),
        next_expiry=expiry._replace(action=_plain(expiry.action)) if expiry else None,
        releases=_releases(overview),
    )


def _write(system: System, directory: Path) -> None:
    remedy = "Name a writable directory: sudo nodebake receipt DIRECTORY"
    if not directory.is_dir():
        raise UsageError(f"{directory} is not a directory", remedy)
    content = read(system)
    path = directory.absolute() / file_name(content.cluster)
    try:
        files.write_atomic(path, content.to_json())
    except OSError as error:
        with suppress(OSError):
            files.temporary(path).unlink()
        raise AgentError(f"cannot write {path}: {error.strerror}", remedy) from None
    print(f"Wrote the receipt {path}. Carry it back to the build host.")


def _target(system: System) -> ClusterTarget:
    """Return the target. This machine's copy learns only seconds later that a rollout has finished."""
    from ..update.command import control  # needs the package cryptography, which only control planes have

    confirmed = None
    try:
        with control.connect(system) as config_map:
            confirmed = config_map.confirmed
    except (AgentError, OSError) as error:
        log.debug("cannot read the rollout: %s", error)
    target = latest([generations.record(system).target, confirmed.target if confirmed else None])
    if target is None:
        raise AgentError("this machine has not reached the cluster yet", "To find the cause, run: sudo nodebake status")
    return target


def _status() -> tuple[list[MachineRow], Overview]:
    try:
        rows = machine_rows.read()
    except (AgentError, OSError) as error:
        log.warning("cannot read the machines' health: %s", error)
        return [], Overview([Problem(Kind.CLUSTER, [], str(error))])
    return rows, cluster_status.read_overview(rows)


def _count(rows: Sequence[MachineRow]) -> Machines:
    positions = Counter(row.position for row in rows)
    healthy = sum(not row.fault for row in rows)
    return Machines(len(rows), healthy, positions[Position.AT_TARGET], positions[Position.BEHIND])


def _last_backup(overview: Overview) -> datetime | None:
    times = [overview.etcd_backup, *(application.last_good_copy for application in overview.applications)]
    return min(filter(None, times)) if all(times) else None


def _releases(overview: Overview) -> list[Release]:
    releases = []
    for application in overview.applications:
        for release in application.releases:
            texts = (f"{application.namespace}/{release.name}", release.chart, release.chart_version, release.state)
            releases.append(Release(*map(_plain, texts)))
    return releases


def _plain(text: str) -> str:
    """Return a text that the build host accepts. Otherwise one odd chart would make the whole receipt unusable."""
    return "".join(filter(str.isprintable, text))[:MAX_TEXT]
