"""Learn which of this machine's SSH keys and passwords the cluster has removed. That needs no turn in a rollout.

A new machine does not verify the control planes, because its ISO may have retired CAs. An answer only removes access.
Without an answer the ISO's accounts work, so that operators can log in to a new or a lost cluster.
"""

from __future__ import annotations

import json
import logging
import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Annotated, NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.typed_json import APPLY_AGAIN, Key, Reader
from nodebake.protocol.types import Json
from nodebake.protocol.updates.facts import login_ids

from ...content.client import Client
from ...host import files, generations
from ...host.system import System
from ...kube import api_servers
from ...kube.client import loopback_context as unverified_context

log = logging.getLogger(__name__)

_TIMEOUT_S = 5
_REMOVED_BY = "removed by"  # the key with the number of the generation that lacks the logins


class Account(NamedTuple):
    """An entry of paths.ACCOUNTS. `keys` are public SSH keys."""

    keys: list[str]
    password_hash: Annotated[str | None, Key("passwordHash")]


class _Removal(NamedTuple):
    """The part of paths.REMOVED_LOGINS whose key is not the ID of a generation."""

    generation: Annotated[int, Key(_REMOVED_BY)] = 0


ACCOUNTS_FILE = Reader(dict[str, Account], paths.ACCOUNTS, APPLY_AGAIN)
_REMEDY = (
    f"To ask the control planes again, run: sudo rm {paths.REMOVED_LOGINS} && sudo systemctl restart nodebake-update"
)
_REMOVED_FILE = Reader(Json, paths.REMOVED_LOGINS, _REMEDY)
_REMOVAL = Reader(_Removal, paths.REMOVED_LOGINS, _REMEDY)
_LOGINS = Reader(dict[str, list[str]], paths.REMOVED_LOGINS, _REMEDY)


def read(system: System) -> set[str]:
    """Return the IDs of the removed logins in the installed node files. A later generation may grant them again."""
    installed = generations.of_node_files(system)
    stored = system.load(paths.REMOVED_LOGINS, _REMOVED_FILE) or {}
    logins = _LOGINS.convert({key: value for key, value in stored.items() if re.fullmatch("[0-9a-f]*", key)})
    if installed is None:
        return set()
    if installed.generation.number < _REMOVAL.convert(stored).generation:
        return set().union(*logins.values())  # also after a generation in between was installed
    return set(logins.get(installed.generation.digest, ()))


def refresh(system: System) -> bool:
    """Ask all control planes if this machine is new. Return whether they have removed further logins."""
    if not system.exists(paths.NEW_MACHINE):
        return False
    hosts = [server.host for server in api_servers.listed(system.text(paths.API_SERVERS) or "")]
    with ThreadPoolExecutor(16) as pool:
        return _add(system, set().union(*pool.map(partial(_ask_unverified, system), hosts)))


def learn_from(system: System, control_plane: Client, generation: int, *, keeps_one: bool) -> None:
    """Record the removed logins of a machine in service. Raise OSError if the control plane does not answer.

    Args:
        generation: Number of the cluster's newest generation.
        keeps_one: Remove nothing if no login would remain, because then nobody could install the new logins.
    """
    removed = _ask(system, control_plane)
    if not (keeps_one and removed == _logins(system)):
        _add(system, removed, generation)


def _logins(system: System) -> set[str]:
    accounts = system.load(paths.ACCOUNTS, ACCOUNTS_FILE) or {}
    return {login for name, entry in accounts.items() for login in login_ids(name, entry.keys, entry.password_hash)}


def _add(system: System, removed: set[str], generation: int = 0) -> bool:
    installed = generations.of_node_files(system)
    if installed is None or removed <= read(system):
        return False
    log.warning("the cluster has removed %d of this machine's SSH keys and passwords", len(removed))
    document = {installed.generation.digest: sorted(removed | read(system)), _REMOVED_BY: generation}
    files.write_atomic(system.path(paths.REMOVED_LOGINS), json.dumps(document))
    return True


def _ask(system: System, control_plane: Client) -> set[str]:
    """Return the logins that a control plane no longer has."""
    installed = generations.of_node_files(system)
    logins = _logins(system)
    if installed is None or not logins:
        return set()
    current = json.loads(control_plane.send("GET", f"/logins/{installed.generation.digest}"))
    return set() if current is None else logins.difference(current)


def _ask_unverified(system: System, host: str) -> set[str]:
    try:
        return _ask(system, Client(host, unverified_context(), _TIMEOUT_S))
    except (OSError, ValueError, TypeError) as error:
        log.debug("cannot ask the control plane %s for the current logins: %s", host, error)
        return set()
