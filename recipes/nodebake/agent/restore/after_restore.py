"""Bring the backup target up to date after a restore. Otherwise a restore of the site would undo that restore."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError

from ..backup import claim_pods, save
from ..backup_store import lease
from ..etcd import backups, uploads
from ..host import identity
from ..host.log import abbreviate, printable
from ..host.system import System
from ..kube import masters
from ..kube.as_node import is_ready
from . import bundles

log = logging.getLogger(__name__)

_START_S = 60


def after_restore(system: System, names: Collection[str]) -> bool:
    """Copy the restored claims NAMESPACE/CLAIM, and then back up etcd to the target. Call downtime.end() first.

    The restore has succeeded, so a failure is only a warning. If this process is killed, the next scheduled run copies
    the claims. Without a backup target, this does nothing.

    Returns:
        False after a warning.
    """
    if not system.exists(paths.BACKUP_TARGET):
        return True
    print("Making a new backup, so that a later restore does not choose the replaced data. You can interrupt this.")
    try:
        is_complete = _copy_claims(system, names)
    except (AgentError, OSError) as error:
        log.warning("WARNING: cannot copy the claims: %s\n  Run later: kubectl nodebake backup volumes", error)
        is_complete = False
    try:
        backups.create(identity.environment(system))
        uploads.upload(system, bundles.upload)
    except (AgentError, OSError) as error:
        remedy = "Run later: kubectl nodebake backup && kubectl nodebake backup upload"
        log.warning("WARNING: cannot back up etcd to the target: %s\n  %s", error, remedy)
        return False
    return is_complete


def _copy_claims(system: System, names: Collection[str]) -> bool:
    save.make_due(system, names)
    _wait_for_pods(system, names)
    is_complete = True
    for outcome in save.save(system, names):
        print(printable(outcome.describe(), 2000))
        if outcome.problem and outcome.name in names:
            log.warning("WARNING: when the application works, run: kubectl nodebake backup volumes %s", outcome.name)
            is_complete = False
    return is_complete


def _wait_for_pods(system: System, names: Collection[str]) -> None:
    """Give the pods time to start, because a backup command needs its application."""
    deadline = time.monotonic() + _START_S
    reported: list[str] = []
    with masters.connect(system, lease.USER) as api:
        while time.monotonic() < deadline:
            starting = [pod["metadata"]["name"] for pod in claim_pods.find(api, names) if not is_ready(pod)]
            if not starting:
                return
            if starting != reported:
                log.info("waiting up to %d s until the pod %s is ready", _START_S, abbreviate(starting))
                reported = starting
            time.sleep(0.5)
