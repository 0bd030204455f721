"""Decide whether this control plane is behind the cluster, and keep its API server from starting while it is.

Such an API server would accept retired keys and denied machines, and would encrypt Secrets with a retired key.

The check needs only a majority of etcd, which the API server needs too. And a generation is finished only after it
is on the disks of the control planes. So the check cannot block a cluster that returns from a power cut.
"""

from __future__ import annotations

import logging
import time
from typing import NamedTuple

from ..etcd import client as etcd
from ..etcd import finished
from ..etcd.finished import Finished
from ..host import generations, identity
from ..host.system import System
from ..kube.backoff import RetryLoop
from ..protocol import paths, rotation
from ..protocol.errors import UpdateError
from ..protocol.generation import Generation
from ..protocol.rotation import Keys

log = logging.getLogger(__name__)

_MAX_RETRY_S = 0.5  # the API server of a new cluster must start soon after etcd


class Installed(NamedTuple):
    """The state on the disk of a control plane.

    Attributes:
        highest: The highest generation that the machine has had. After a rollback, the machine runs a lower one.
        keys: The state of the shared keys in its node files.
    """

    highest: Generation
    keys: Keys


def installed(system: System) -> Installed:
    """Read the state of this control plane."""
    highest = generations.highest(system) or generations.running(system) or Generation(0)
    return Installed(highest, rotation.read(system.path(paths.KEY_STATE)))


def reason(local: Installed, cluster: Finished | None) -> str:
    """Return why a control plane must not serve the API, or "".

    A control plane that an operator has rolled back may serve, but never with retired keys.
    """
    if cluster is None:
        return ""
    if isinstance(local.keys.refusal(cluster.keys), rotation.OutdatedKeysError):
        return f"this control plane has keys that the cluster has replaced, and needs {cluster.generation}"
    if local.highest.number < cluster.generation.number:
        return f"this control plane has {local.highest}, but the cluster has finished {cluster.generation}"
    return ""


def ask_etcd(system: System) -> tuple[etcd.Etcd, Finished | None]:
    """Return a client for a member that the API server uses, and the last finished generation.

    Raises:
        EtcdError: No member answers with a majority.
        OSError: The client certificate cannot be read.
    """
    *others, last = (
        etcd.Etcd(etcd.API_SERVER, url) for url in identity.environment(system)["APISERVER_ETCD_SERVERS"].split(",")
    )
    for member in others:
        try:
            return member, finished.read(member)
        except etcd.EtcdError as error:
            log.debug("trying the next etcd member: %s", error)
    return last, finished.read(last)


def wait_until_current() -> None:
    """Wait until this control plane is known not to be behind: nodebake wait-until-current

    Raises:
        UpdateError: The node files were replaced during the wait. systemd then starts the unit again, which replaces
            the unit's copies of the keys.
    """
    system = System()
    local = installed(system)
    retries = RetryLoop("start the API server", maximum=_MAX_RETRY_S)
    while installed(system) == local:
        try:
            problem = reason(local, ask_etcd(system)[1])
        except (etcd.EtcdError, OSError) as error:
            time.sleep(retries.failed(error))
            continue
        if not problem:
            return
        time.sleep(1 + retries.failed(UpdateError(problem, "To see how it catches up, run: sudo nodebake status")))
    raise UpdateError("cannot start the API server yet: this machine has new keys or settings", "systemd tries again")
