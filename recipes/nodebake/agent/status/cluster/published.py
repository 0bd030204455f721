"""Keep the cluster's status in a ConfigMap, for users with read-only access. kubectl_plugin.py prints it.

A cluster without such a user only looks for one. It runs no check, and writes nothing.
"""

from __future__ import annotations

import base64
import gzip
import json
import logging
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.exit_codes import ExitCode

from ...host.system import System, run
from ...kube.client import APPLY, METADATA, Api, get_object
from ...kube.resources import CONFIG_MAPS
from . import readers

log = logging.getLogger(__name__)

NAME = "nodebake-status"  # the prefix lets only control planes write it: see admission/own-objects.yaml
_DUE = "nodebake.local/due"  # annotation: the time of the next check, in seconds since 1970
_WRITER = "nodebake:update"
_POLLER = "nodebake:readers"  # the kept audit log limits each user, so polls must not use up the share of updates
_POLL_S = 30
_INTERVAL_S = 120  # at least
_REST_FACTOR = 10  # a large cluster spends at most a tenth of the time on checks
_VALID_INTERVALS = 2.5  # one check may fail
_CHECK_S = 300


class Answer(NamedTuple):
    """The output and the exit code of a command."""

    output: str
    exit_code: ExitCode


def connect(system: System, user: str = _WRITER) -> AbstractContextManager[Api]:
    """Return a client. Only the default user may write the ConfigMap."""
    from ...kube import masters  # needs `cryptography`, which only control planes have

    return masters.connect(system, user)


def write(api: Api, answers: Mapping[str, Answer], started: float) -> None:
    """Replace the published answers.

    Args:
        api: A client from connect().
        answers: A command's words, with the options in alphabetical order -> its answer.
        started: The beginning of the check, in seconds since 1970.
    """
    interval_s = _interval_s(started)
    document = {
        "checked": round(started),
        "valid_s": round(_VALID_INTERVALS * interval_s),
        "answers": {command: answer._asdict() for command, answer in answers.items()},
    }
    packed = gzip.compress(json.dumps(document).encode())  # the JSON of 5,000 machines exceeds a ConfigMap's 1 MiB
    config_map = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": NAME, "annotations": {_DUE: str(round(started + interval_s))}},
        "binaryData": {"status.json.gz": base64.b64encode(packed).decode()},
    }
    query = {"fieldManager": NAME, "force": "true"}
    api.call("PATCH", f"{CONFIG_MAPS}/{NAME}", config_map, query=query, kind=APPLY)


def is_due(api: Api, now: float) -> bool:
    """Return whether no control plane has published the status recently."""
    metadata = get_object(api, f"{CONFIG_MAPS}/{NAME}", METADATA).get("metadata", {})
    due = metadata.get("annotations", {}).get(_DUE, "")
    # A time far in the future comes from a wrong clock, and must not stop the checks.
    return not (due.isdecimal() and now < int(due) <= now + _REST_FACTOR * _CHECK_S)


def refresh(system: System) -> float:
    """Publish the status if that is due, and return the seconds until the next call."""
    try:
        with connect(system, _POLLER) as api:
            if not (readers.review(api) and is_due(api, time.time())):
                return _POLL_S
    except (AgentError, OSError, ValueError) as error:  # `nodebake status` reports an API that does not answer
        log.debug("cannot look for users with read-only access: %s", error)
        return _POLL_S
    started = time.time()
    # A process of its own returns the memory for all Nodes and pods, and its failure cannot disturb a rollout.
    result = run([paths.NODEBAKE, "publish-status"], seconds=_CHECK_S, errors=True)
    if result.code == 0:
        return _POLL_S
    log.warning("nodebake publish-status has failed: %s", result.error or result.text.strip())
    return _interval_s(started)


def _interval_s(started: float) -> float:
    """Return the seconds between two checks, if the check that began at `started` has just ended."""
    return max(_INTERVAL_S, _REST_FACTOR * min(time.time() - started, _CHECK_S))
