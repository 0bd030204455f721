"""Lead an update. Every control plane runs this, and one takes over when the orders have not changed for a while."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from dataclasses import asdict, replace

from ..content.client import Client
from ..host.crypto import verify
from ..kube import events
from ..protocol import manifest
from ..protocol.rollout import RUNTIME, MachineReport, Rollout
from ..protocol.rotation import Keys
from . import drain, key_rotation, scheduler
from .rollout_configmap import ABOUT, RolloutConfigMap

_TAKEOVER_S = 30
_STEP_S = 8  # the leader writes at least this often during turns, so that nobody takes over while it drains


def reports(content: Client, orders: Rollout) -> dict[str, MachineReport]:
    """Give orders to this control plane's content service. Return the reports of all machines. Raises OSError."""
    content.call("PUT", "/update/orders", asdict(orders))
    return {name: MachineReport(**fields) for name, fields in content.call("GET", "/update/reports").items()}


class Coordinator:
    def __init__(self, name: str, content: Client) -> None:
        self._name = name
        self._content = content
        self._record = RolloutConfigMap(RUNTIME)
        self._last: Rollout | None = None
        self._changed = 0.0  # monotonic time at which the orders last changed
        self._roles: dict[str, str] = {}
        self._keys = Keys()
        self._finishing: tuple[str, Iterator[str]] | None = None  # the rest of rounds.finish(), with its ticket

    def reconcile(self) -> bool:
        """Make one step. Return whether an update is running. Raises Refused, UpdateError or OSError."""
        if (orders := self._record.read()) is None:
            return False
        if self._last is None or self._last.manifest != orders.manifest:
            update = verify(self._content.send("GET", f"/blobs/{orders.manifest}"))
            self._roles = {name: target.role for name, target in update.machines.items()}
            self._keys = update.keys
        if orders != self._last:
            self._last = orders
            self._changed = time.monotonic()
        current = reports(self._content, orders)
        may_lead = orders.leader == self._name or time.monotonic() - self._changed > _TAKEOVER_S
        if may_lead and self._name in self._roles and current.keys() == self._roles.keys():
            self._lead(orders, current)
        else:
            self._finishing = None
        return orders.is_running

    def _lead(self, orders: Rollout, current: dict[str, MachineReport]) -> None:
        api = self._record.api
        following = scheduler.advance(orders, self._roles, current)
        if orders.leader != self._name:
            if following != orders or orders.turns:
                self._record.write(replace(orders, leader=self._name))
            return
        # Nodes change only while the stored orders name them. So the next leader completes whatever is interrupted.
        end = time.monotonic() + _STEP_S
        for name, turn in random.sample(list(orders.turns.items()), len(orders.turns)):
            if time.monotonic() > end:
                following = replace(following, turns={**following.turns, name: turn})
            elif name not in following.turns:
                state = "back" if (orders.mode, current[name].phase) == ("back", "done") else current[name].phase
                drain.mark(api, name, f"{state}: {manifest.title(orders.serial)}", cordon=False)
            elif turn != "drain":
                drain.mark(api, name, "switching")
            elif waiting := drain.drain(api, name) or scheduler.obstacle([name], self._roles, current):
                following = replace(following, message=f"draining {name}: {waiting}")
            else:
                following = replace(following, turns={**following.turns, name: "switch"})
        is_ending = following.is_finished and not orders.is_finished and orders.mode == "forward"
        if not is_ending:
            self._finishing = None
        elif waiting := key_rotation.missing_nodes(api, self._keys, current) or self._finish_round(orders.ticket, end):
            following = replace(following, is_finished=False, message=waiting)
        else:
            following = scheduler.next_round(following, time.time())
        is_due = following != orders or ((orders.turns or is_ending) and time.monotonic() - self._changed > _STEP_S)
        if is_due and self._record.write(following) and following.message != orders.message:
            print(following.summary, flush=True)
            events.note(api, ABOUT, "Update", following.summary, is_warning=following.halt != orders.halt)

    def _finish_round(self, ticket: str, end: float) -> str | None:
        """Continue the work that follows a round, until the monotonic time `end`. Return what is left, if anything."""
        begun = self._finishing
        self._finishing = None  # after an error, the work has to begin again
        work = begun[1] if begun and begun[0] == ticket else key_rotation.finish(self._keys)
        waiting = next((message for message in work if time.monotonic() > end), None)
        self._finishing = ticket, work
        return waiting
