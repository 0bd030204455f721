"""Call the volume service of a node, from a control plane.

A restore or a backup run opens connections(). All its threads then share one program, and one pod, on each node.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import get_original_bases
from typing import cast, get_args

from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ..kube.client import Api
from ..volumes.calls import Call
from ..volumes.messages import RESPONSE
from . import node_launcher, node_of_0_5
from .call_channel import Channel, UnknownProgram, Vote
from .node_launcher import Launcher

_MAX_IDLE = 16  # each connection has a pod and a process of kubectl, and a run may call thousands of nodes


class _Connection:
    """The volume service of one node. It starts with the first call, and again if it has ended."""

    def __init__(self, node_name: str, *, is_restore: bool) -> None:
        self._node_name = node_name
        self._is_restore = is_restore
        self._lock = threading.Lock()
        self._running: tuple[Launcher, Channel] | None = None
        self._runs_0_5 = False

    def call(
        self, api: Api, request: Call[object], check: Callable[[], int], stop: threading.Event | None, vote: Vote
    ) -> Json:
        def attempt(*, runs_0_5: bool) -> Json:
            self._runs_0_5 = runs_0_5
            if runs_0_5:
                return node_of_0_5.call(api, self._node_name, request, check, stop, is_restore=self._is_restore)
            return self._channel(api, stop).call(request, check, vote)

        runs_0_5 = self._runs_0_5
        try:
            return attempt(runs_0_5=runs_0_5)
        except UnknownProgram:  # a rollout can also change the node's version during a run
            return attempt(runs_0_5=not runs_0_5)

    def close(self, api: Api) -> None:
        with self._lock:
            self._end(api)

    def _channel(self, api: Api, stop: threading.Event | None) -> Channel:
        with self._lock:
            if self._running is None or not self._running[1].is_open:
                self._end(api)
                launcher = node_launcher.prepare(
                    api, self._node_name, ["serve-volumes"], stop, is_restore=self._is_restore
                )
                self._running = launcher, Channel(launcher.command, self._node_name)
            return self._running[1]

    def _end(self, api: Api) -> None:
        if self._running:
            launcher, channel = self._running
            self._running = None
            channel.close()
            launcher.delete(api)


class _Pool:
    """The connections of this process. They stay open until the last block of connections() has ended."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._blocks = 0
        self._is_restore = False
        self._connections: dict[str, _Connection] = {}  # the one that was used last comes last
        self._calls: Counter[str] = Counter()

    def enter(self, *, is_restore: bool) -> None:
        with self._lock:
            if not self._blocks:
                self._is_restore = is_restore
            self._blocks += 1

    @contextmanager
    def lent(self, api: Api, node_name: str) -> Iterator[_Connection]:
        with self._lock:
            connection = self._connections.pop(node_name, None) or _Connection(node_name, is_restore=self._is_restore)
            self._connections[node_name] = connection
            self._calls[node_name] += 1
        try:
            yield connection
        finally:
            with self._lock:
                self._calls[node_name] -= 1
            self._close_idle(api)

    def leave(self, api: Api) -> None:
        with self._lock:
            self._blocks -= 1
        self._close_idle(api)

    def _close_idle(self, api: Api) -> None:
        with self._lock:
            idle = [name for name in self._connections if not self._calls[name]]
            surplus = [self._connections.pop(name) for name in (idle[:-_MAX_IDLE] if self._blocks else idle)]
        for connection in surplus:
            connection.close(api)


_POOL = _Pool()


@contextmanager
def connections(api: Api, *, is_restore: bool) -> Iterator[None]:
    """Let all calls in the block share one program on each node. A block inside another one changes nothing.

    Args:
        api: A client with all permissions, which deletes the pods at the end.
        is_restore: The pods may run for more than a day. Otherwise the calls that are running then fail.
    """
    _POOL.enter(is_restore=is_restore)
    try:
        yield
    finally:
        _POOL.leave(api)


def call[T](
    api: Api,
    node_name: str,
    request: Call[T],
    check: Callable[[], int] = int,
    stop: threading.Event | None = None,
    vote: Vote = bool,
) -> T:
    """Let a node carry out a call, and return its answer, which is untrusted.

    Args:
        api: A client with all permissions, which no other thread uses.
        node_name: The node.
        request: The call.
        check: See Channel.call().
        stop: Ends the wait for the node's pod.
        vote: See Channel.call().

    Raises:
        AgentError: The node is not Ready, does not answer, or reports an error.
    """
    node_launcher.require_trusted(node_name)  # also if the connection is older than the denial
    with connections(api, is_restore=True), _POOL.lent(api, node_name) as connection:
        answer = connection.call(api, request, check, stop, vote)
    [kind] = get_args(get_original_bases(type(request))[0])
    return cast(T, Reader(kind, RESPONSE.name, RESPONSE.remedy).convert(answer))
