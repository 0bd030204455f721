"""Learn which SSH keys and passwords of an old ISO the cluster has removed, before the machine may join the cluster.

The control planes are not verified, because the ISO may have retired CAs. An answer can only take access away.
Without an answer the ISO's accounts work, so that operators can log in to a new or a lost cluster.
"""

from __future__ import annotations

import json
import logging
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from nodebake.protocol import paths
from nodebake.protocol.facts import login_ids

from ..content.client import Client
from ..host import files, generations
from ..host.system import System
from ..kube import api_servers
from ..kube.client import loopback_context as unverified_context

log = logging.getLogger(__name__)

_TIMEOUT_S = 5


def read(system: System) -> set[str]:
    """Return the IDs of the removed logins in the installed node files. A later generation may grant them again."""
    installed = generations.highest(system)
    stored = json.loads(system.text(paths.REMOVED_LOGINS) or "{}")
    return set(stored.get(installed.generation.digest, ())) if installed else set()


def refresh(system: System) -> bool:
    """Ask the control planes if this machine is new. Return whether they have removed further logins."""
    installed = generations.highest(system)
    if installed is None or not system.exists(paths.NEW_MACHINE):
        return False
    logins: set[str] = set()
    for name, account in json.loads(system.text(paths.ACCOUNTS) or "{}").items():
        logins.update(login_ids(name, account["keys"], account["passwordHash"]))
    if not logins:
        return False
    digest = installed.generation.digest
    hosts = [server.host for server in api_servers.listed(system.text(paths.API_SERVERS) or "")]
    already_removed = read(system)
    with ThreadPoolExecutor(16) as pool:
        removed = already_removed.union(*pool.map(partial(_ask, digest, logins), hosts))
    if removed == already_removed:
        return False
    log.warning("the cluster has removed %d of this ISO's SSH keys and passwords", len(removed))
    files.write_atomic(system.path(paths.REMOVED_LOGINS), json.dumps({digest: sorted(removed)}))
    return True


def _ask(generation_id: str, logins: set[str], host: str) -> set[str]:
    """Return the logins that a control plane no longer has."""
    try:
        current = json.loads(Client(host, unverified_context(), _TIMEOUT_S).send("GET", f"/logins/{generation_id}"))
        return set() if current is None else logins.difference(current)
    except (OSError, ValueError, TypeError) as error:
        log.debug("cannot ask the control plane %s for the current logins: %s", host, error)
        return set()
