"""Decide whether this control plane is behind the cluster or has a fork, and keep its API server from starting.

Such an API server would accept retired keys and denied machines, and would encrypt Secrets with a retired key.

The check needs only a majority of etcd, which the API server needs too. And a generation is finished only after it
is on the disks of the control planes. So the check cannot block a cluster that returns from a power cut.

A newly installed worker holds back its kubelet in the same way, so that no pod starts on outdated software.
"""

from __future__ import annotations

import logging
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from nodebake.protocol import paths, versions
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.machine.daemons import CONTENT_PORT
from nodebake.protocol.updates import ancestry, rotation
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.generation_record import Finished, GenerationRecord
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import Build, ClusterTarget

from ...etcd import client as etcd
from ...host import files, generations, identity
from ...host.system import System
from ...install import generation_record
from ...kube.backoff import Backoff, RetryLoop
from . import early_keys

log = logging.getLogger(__name__)

ADVICE = f"See {paths.RUNBOOK}/replace-a-machine.md"
ABANDONED = "the API server is out of service until `nodebake restore site` has replaced this empty cluster"
_REFUSED_S = 10  # the longest time between two questions of a waiting worker
_MAX_RETRY_S = 0.5


class Installed(NamedTuple):
    """The state on the disk of a control plane.

    Attributes:
        highest: The highest generation that the machine has had. After a rollback, the machine runs a lower one.
        keys: The state of the shared keys in its node files.
    """

    highest: Head
    keys: Keys


def installed(system: System) -> Installed:
    """Read the state of this control plane."""
    highest = generations.highest(system) or Head(Lineage(Generation(0)))
    return Installed(highest, rotation.read(system.path(paths.KEY_STATE)))


def reason(local: Installed, cluster: Finished | None) -> str:
    """Return why a control plane must not serve the API, or "".

    A control plane that an operator has rolled back may serve, but never with retired keys.
    """
    if cluster is None:
        return ""
    if isinstance(local.keys.refusal(cluster.keys), rotation.OutdatedKeysError):
        return f"this control plane has keys that the cluster has replaced, and needs {cluster.generation}"
    if local.highest.generation.number < cluster.generation.number:
        return f"this control plane has {local.highest.generation}, but the cluster has finished {cluster.generation}"
    return ""


def obstacle(system: System, local: Installed, record: GenerationRecord) -> str:
    """Return why a control plane must not serve although it may not be behind, with the remedy, or ""."""
    if record.is_abandoned:
        return ABANDONED
    return (
        refusal(system, record.newest)
        or (too_far_ahead(system, record.target, record.finished) if record.target else "")
        or early_keys.problem(system, local.keys, record.finished)
    )


def refusal(system: System, cluster: Head | None) -> str:
    """Return why the cluster refuses this machine's generation, with the remedy, or ""."""
    highest = generations.highest(system)
    error = ancestry.refusal(highest, cluster) if highest else None
    return f"this machine is out of service: {error}. {ancestry.REPAIR}" if error else ""


def too_far_ahead(system: System, target: ClusterTarget, cluster: Finished | None) -> str:
    """Return why a new control plane would upgrade the cluster's data without a plan, with the remedy, or ""."""
    if not system.exists(paths.NEW_MACHINE) or target.is_restored or not target.build.kubernetes:
        return ""
    version = versions.installed(system.path(paths.VERSIONS))["kubernetes"]
    accepted = target.build
    if cluster and cluster.generation.number > target.confirmed.number:  # all control planes have got it by hand
        accepted = Build(cluster.generation, kubernetes=cluster.versions["kubernetes"])
    if versions.distance(accepted.kubernetes, version) <= 0:
        return ""
    return (
        f"the API server is out of service: this machine's ISO has Kubernetes {version}, and the cluster has"
        f" {accepted.kubernetes}. Update the cluster from another control plane,"
        f" or reinstall this machine from an ISO of generation {accepted.number} or earlier"
    )


def catching_up(generation: Generation) -> str:
    """Return the problem of a new machine that is behind."""
    return f"this machine is installing the cluster's {generation}, and may restart once"


def report(system: System, problem: str) -> None:
    """Pass a problem to the machine's health check. "" ends the problem."""
    if not problem:
        system.path(paths.BEHIND).unlink(missing_ok=True)
    elif problem != system.text(paths.BEHIND):
        log.error("%s", problem)
        files.write_atomic(system.path(paths.BEHIND), problem)


def wait_until_current() -> None:
    """Wait until this control plane may serve, or this worker may join: nodebake wait-until-current

    Raises:
        UpdateError: The node files were replaced during the wait. systemd then starts the unit again, which replaces
            the unit's copies of the keys.
    """
    system = System()
    if identity.identity(system).role == "worker":
        _wait_until_accepted(system)
        return
    local = installed(system)
    retries = RetryLoop("start the API server", maximum=_MAX_RETRY_S)
    etcd_delays = Backoff(0.05, _MAX_RETRY_S, factor=1.02)  # short at first: etcd usually answers within seconds
    while installed(system) == local:
        try:
            record = generation_record.synchronize(system)
            problem = obstacle(system, local, record) or reason(local, record.finished)
        except (etcd.EtcdError, OSError) as error:
            retries.failed(error)
            time.sleep(etcd_delays.next_delay())
            continue
        if not problem:
            return
        time.sleep(1 + retries.failed(UpdateError(problem, "To see the machine's state, run: sudo nodebake status")))
    raise UpdateError("cannot start the API server yet: this machine has new keys or settings", "systemd will retry")


def _wait_until_accepted(system: System) -> None:
    """Hold back the kubelet of a new worker. The reported problem makes catch_up.py install what the worker lacks."""
    from . import (
        new_machine,
        offers,  # a starting API server must not wait for these imports
    )

    machine = identity.identity(system)
    generation = generations.running(system)
    delays = Backoff(maximum=_REFUSED_S)
    last_problem = ""
    while system.exists(paths.NEW_MACHINE):
        with ThreadPoolExecutor(1) as pool:  # each of the two questions waits for control planes that are off
            head = pool.submit(generation_record.find_newest, system)
            available = offers.find(system, machine)
        if refused := refusal(system, head.result()):
            problem = refused
        elif available is None:
            problem = f"cannot check for newer files: no control plane answers on port {CONTENT_PORT}. {ADVICE}"
        elif installation := new_machine.choose(system, machine, available):
            problem = catching_up(installation.generation)
        elif new_machine.is_changing(system):
            problem = ""
        else:
            new_machine.finish(system)
            break
        if problem != last_problem or not system.exists(paths.BEHIND):  # a failure from catch_up.py has to stay
            report(system, problem)
        last_problem = problem
        time.sleep(delays.next_delay())
    report(system, "")
    if generations.running(system) != generation:  # the next start imports the new container images first
        raise UpdateError("cannot start the kubelet yet: this machine has new files", "systemd will retry")
