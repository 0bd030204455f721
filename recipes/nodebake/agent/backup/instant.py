"""Bring the claims of a namespace to one instant, across its pods and nodes.

Copies belong together if there was an instant at which none of their volumes could change. Each node gets one call, and
all calls meet at a barrier before and during their pauses. cloner/cloning.py has the node's side. No clock is compared.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError

from ..backup_store import lease
from ..backup_store.bound_claims import Claim
from ..host.system import System
from ..kube import masters
from ..kube.client import Api
from ..volumes.calls import NOT_ALL_READY
from ..volumes.directory import LocalVolume
from .call_channel import Vote


class Barrier:
    """Lets the calls of several nodes wait for each other. A call that has ended is no longer waited for."""

    def __init__(self, calls: int) -> None:
        self._calls = calls
        self._changed = threading.Condition()
        self._votes: list[bool] = []

    def vote(self, is_ready: bool) -> bool:
        """Wait for the votes of all other calls, and return whether all are ready."""
        with self._changed:
            votes = self._votes
            votes.append(is_ready)
            self._open_if_complete()
            self._changed.wait_for(lambda: self._votes is not votes)
        return all(votes)

    def leave(self) -> None:
        """Record that a call has ended."""
        with self._changed:
            self._calls -= 1
            self._open_if_complete()

    def _open_if_complete(self) -> None:
        if len(self._votes) == self._calls:
            self._votes = []
            self._changed.notify_all()


def steps(chosen: Sequence[Claim]) -> list[list[Claim]]:
    """Split a namespace's claims into steps: one for each backup command, and one for all claims with files.

    Commands come first. Most applications write a file before the row that names it, so a dump then names no file that
    the backup lacks. A command that has not finished the last time comes last, so that it keeps no other claim waiting.
    """
    by_age = sorted(chosen, key=lambda claim: claim.result.unfinished_since)
    commands = [claim for claim in by_age if claim.coverage.command]
    files = [claim for claim in by_age if not claim.coverage.command]
    early = [[claim] for claim in commands if not claim.result.unfinished_since]
    late = [[claim] for claim in commands if claim.result.unfinished_since]
    return [*early, *([files] if files else []), *late]


def groups(step: Sequence[Claim]) -> list[list[Claim]]:
    """Put the claims together that pods connect. If the instant fails, a database and its log still share a pause."""
    found: list[tuple[set[tuple[str, str]], list[Claim]]] = []
    for claim in step:
        writers = claims.writers(claim.manifest, claim.pods)
        pods = {(node_of(claim), pod["metadata"]["uid"]) for pod in writers if claims.is_active(pod)}
        connected = [group for group in found if group[0] & pods]
        members = [*(member for _, others in connected for member in others), claim]
        found = [group for group in found if not group[0] & pods]
        found.append((pods.union(*(others for others, _ in connected)), members))
    # A claim that fails or takes long must not keep the others waiting.
    return sorted((members for _, members in found), key=lambda group: group[0].result.unfinished_since)


def together(
    system: System, step: Sequence[Claim], work: Callable[[Api, Sequence[Claim], Vote], None]
) -> tuple[list[Claim], str]:
    """Work on the claims of all nodes at once, unless they are one group, which needs no barrier.

    Args:
        system: This control plane.
        step: One of steps().
        work: Calls one node with its claims, in a thread of its own. It raises AgentError or OSError.

    Returns:
        The claims that are left for a call of each of their groups(), and why the instant has failed, or "".
    """
    if len(groups(step)) < 2:
        return list(step), ""
    by_node = defaultdict(list)
    for claim in step:
        by_node[node_of(claim)].append(claim)
    barrier = Barrier(len(by_node))

    def problem_on(node: str) -> str:
        try:
            with masters.connect(system, lease.USER) as api:
                work(api, by_node[node], barrier.vote)
        except (AgentError, OSError) as error:
            return str(error) or type(error).__name__
        finally:
            barrier.leave()
        return ""

    with ThreadPoolExecutor(len(by_node)) as pool:
        problems = dict(zip(by_node, pool.map(problem_on, by_node), strict=True))
    cause = min(filter(None, problems.values()), key=lambda problem: NOT_ALL_READY in problem, default="")
    return [claim for claim in step if problems[node_of(claim)]], cause


def node_of(claim: Claim) -> str:
    """Return the node of a claim's local volume, or ""."""
    volume = LocalVolume.of(claim.volume)
    return volume.node if volume else ""
