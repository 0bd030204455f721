"""Decide whether the cluster takes a generation. ISOs, tarballs and bundles all pass these checks. No I/O.

The cluster only fast-forwards: it takes its own generation again, or a descendant. Numbers decide nothing here,
because two clones of a repository count independently.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Annotated, Any

from .. import paths, versions
from ..errors import InstallError
from ..exit_codes import ExitCode
from ..typed_json import APPLY_AGAIN, CHECK_VERSIONS, INLINE, Reader, parse_cached
from . import facts, rotation
from .facts import FIXED, LOGINS, REVOKED, Facts, Topic
from .generation import Generation, Lineage

MAX_BYTES = 64 << 20  # of a serialized head
PROMPT = "To accept this plan, type the ID of the generation in the warning: "
REPAIR = f"To repair this machine, follow {paths.RUNBOOK}/git-and-ci.md"
# These fixed settings have a procedure for each machine.
_CHANGED_BY_HAND = ("networking.flannelBackend", "operatingSystem.diskEncryption")


class Relation(Enum):
    """The relation of an offered generation to a known one."""

    SAME = auto()  # also another round of the same key rotation
    ANCESTOR = auto()
    DESCENDANT = auto()
    ADOPTION = auto()  # descends only through a second parent, so it may undo changes
    FORK = auto()


def relation(offered: Lineage, reference: Lineage) -> Relation:
    """Return what the offered generation is to the reference."""
    if offered.generation.digest == reference.generation.digest:
        return Relation.SAME
    if offered.generation.number < reference.generation.number:
        return (
            Relation.ANCESTOR if offered.generation.digest in reference.ancestors | reference.adopted else Relation.FORK
        )
    if offered.generation.number == reference.generation.number:
        return Relation.FORK
    if reference.generation.digest in offered.ancestors:
        return Relation.DESCENDANT
    return Relation.ADOPTION if reference.generation.digest in offered.adopted else Relation.FORK


@dataclass(frozen=True)
class Head:
    """The newest generation of an artifact, a machine or the cluster.

    Attributes:
        lineage: The generation. The cluster's lineage also has the ancestors of adopted generations.
        facts: Its facts, with all known revocations. Workers and load balancers have none.
    """

    lineage: Annotated[Lineage, INLINE]
    facts: Facts = field(default_factory=dict)

    @property
    def generation(self) -> Generation:
        """Number and ID."""
        return self.lineage.generation

    def includes(self, lineage: Lineage) -> bool:
        """Return whether a generation is this generation, or one of its ancestors."""
        return relation(lineage, self.lineage) in (Relation.SAME, Relation.ANCESTOR)

    def logins_after(self, generation_id: str) -> list[str] | None:
        """Return the current facts.login_ids(), or None if they are unknown or the generation is not an ancestor."""
        logins = list(self.facts.get(LOGINS, ()))
        has_no_users = Topic.MACHINES in self.facts and not self.facts.get(Topic.USERS)
        is_ancestor = generation_id in self.lineage.ancestors | self.lineage.adopted
        return logins if is_ancestor and (logins or has_no_users) else None

    def merge(self, other: Head) -> Head:
        """Return the later head, with the ancestors and revocations of both. A fork changes nothing."""
        if other == self or relation(other.lineage, self.lineage) == Relation.FORK:
            return self
        older, newer = sorted((other, self), key=lambda head: head.generation.number)
        is_same = older.generation.digest == newer.generation.digest
        topics = {**older.facts, **newer.facts} if is_same else dict(newer.facts)
        # Facts that are merely unknown must not count as removed credentials.
        before = older.facts if Topic.CREDENTIALS in topics and not is_same else {REVOKED: older.facts.get(REVOKED, {})}
        if revoked := facts.revoked_after(before, topics):
            topics[REVOKED] = revoked
        ancestors = newer.lineage.ancestors | older.lineage.ancestors | older.lineage.adopted
        ancestors = (ancestors | {older.generation.digest}) - {newer.generation.digest}
        return Head(replace(newer.lineage, ancestors=ancestors), topics)

    def advance(self, activated: Head | None) -> Head:
        """Return the cluster's head after a machine has activated a generation, which the cluster may refuse."""
        return self if activated is None or refusal(activated, self) else self.merge(activated)

    def document(self) -> dict[str, Any]:
        """Return the fields for JSON."""
        return {**self.lineage.document(), "facts": self.facts}

    def to_json(self) -> str:
        """Serialize the head."""
        return json.dumps(self.document(), sort_keys=True)

    @classmethod
    def parse(cls, text: str | bytes) -> Head | None:
        """Parse what another machine has sent: to_json(), Lineage.to_json(), or "". Raise UnreadableRecord."""
        return parse_cached(HEAD, text) if text else None

    @classmethod
    def from_files(cls, read: Callable[[str], bytes | None]) -> Head | None:
        """Return the head in a machine's node files, if they have one. `read` returns a file by its path.

        Raises:
            UnreadableRecord: The generation or the facts are damaged.
        """
        generation = read(paths.GENERATION)
        if generation is None:
            return None
        head = GENERATION_FILE.parse(generation)
        listed = read(paths.FACTS)
        return head if listed is None else replace(head, facts=FACTS_FILE.parse(listed))


HEAD = Reader(Head, "the generation that another machine has sent", CHECK_VERSIONS)
GENERATION_FILE = HEAD.at(paths.GENERATION, APPLY_AGAIN)
FACTS_FILE = Reader(dict[str, dict[str, str]], paths.FACTS, APPLY_AGAIN)


def for_0_3(generation: Generation) -> Generation:
    """Return a generation from which nothing descends. Its ID is a message, which a machine with 0.3 prints."""
    return Generation(generation.number, "Nodebake 0.4 refuses ISOs of 0.3: install a new ISO")


def combine(copies: Iterable[Head | None]) -> Head | None:
    """Merge copies of the cluster's head. If two copies have forked, the first copy wins."""
    head = None
    for copy in filter(None, copies):
        head = head.merge(copy) if head else copy
    return head


def refusal(offered: Head, cluster: Head | None, typed_id: str = "") -> InstallError | None:
    """Return why no machine of the cluster may run a generation, or None. A machine with an ancestor is only behind.

    Args:
        offered: The generation of a bundle, of an artifact, or of a machine's files.
        cluster: The cluster's head, or None in a new cluster.
        typed_id: The ID with which the operator has confirmed an adoption.
    """
    if cluster is None or cluster.includes(offered.lineage):
        return None
    problem = f"cannot use {offered.generation}"
    kind = relation(offered.lineage, cluster.lineage)
    if kind == Relation.FORK:
        return InstallError(
            ExitCode.REFUSED_GENERATION,
            f"{problem}: it is a fork, which does not descend from the cluster's {cluster.generation}",
            _pull_remedy(cluster),
        )
    if names := facts.reissued(cluster.facts, offered.facts):
        return InstallError(
            ExitCode.REFUSED_GENERATION,
            f"{problem}: it has credentials that the cluster has revoked",
            _rekey_remedy(names),
        )
    old, new = (head.facts.get(FIXED, {}) for head in (cluster, offered))
    if error := versions.fixed_setting_refusal(old, new, _CHANGED_BY_HAND):
        return InstallError(ExitCode.REFUSED_GENERATION, error.problem, error.remedy)
    if kind == Relation.ADOPTION and typed_id != cluster.generation.digest:
        return InstallError(
            ExitCode.UNCONFIRMED_ADOPTION,
            f"{problem}: it may undo changes of the cluster's {cluster.generation}, and nobody has typed that ID",
            "On a control plane, run `sudo nodebake update BUNDLE`, read the plan, and type the ID."
            " If no API server runs, use `sudo nodebake apply DIR`",
        )
    return None


def bundle_refusal(offered: Head, cluster: Head | None, typed_id: str = "") -> InstallError | None:
    """Like refusal(), for a change of the whole cluster, which must not return to an ancestor."""
    return replay_refusal(offered, cluster) or refusal(offered, cluster, typed_id)


def replay_refusal(offered: Head, newest: Head | None) -> InstallError | None:
    """Return an error if the offered generation is an ancestor of the newest generation."""
    if newest is None or relation(offered.lineage, newest.lineage) != Relation.ANCESTOR:
        return None
    return _outdated(offered, newest)


def artifact_refusal(
    offered: Head, cluster: Head | None, highest: Head | None, typed_id: str = ""
) -> InstallError | None:
    """Like refusal(), for one machine, which must not go back behind the highest generation that it has had.

    A generation that the cluster refuses does not count, so that the machine can be repaired.
    """
    if highest is None or refusal(highest, cluster):
        return refusal(offered, cluster, typed_id)
    error = refusal(offered, combine([cluster, highest]), typed_id)
    is_same = relation(offered.lineage, highest.lineage) == Relation.SAME
    if error is None and not is_same and offered.generation.number <= highest.generation.number:
        return _outdated(offered, highest)
    return error


def _outdated(offered: Head, newest: Head) -> InstallError:
    return InstallError(
        ExitCode.REFUSED_GENERATION,
        f"cannot use {offered.generation}: the later {newest.generation} has replaced it",
        _pull_remedy(newest),
    )


def _rekey_remedy(names: list[str]) -> str:
    if shared := [name for name in names if name in rotation.KINDS]:  # a rotation has to begin with the cluster's keys
        return (
            f"Restore a secret store that has the cluster's newest shared keys ({', '.join(shared)}), and build again"
        )
    return f"On the build host, run: doit rekey {' '.join(names)} && doit update"


def _pull_remedy(cluster: Head) -> str:
    return (
        "On the build host, run `git pull`, and build again."
        f" Only if that history is lost, run: doit update after={cluster.generation.argument}"
    )


def id_to_type(offered: Head, cluster: Head | None) -> str:
    """Return the ID that the operator has to type, or "" unless the offered generation is an adoption."""
    if cluster is None or relation(offered.lineage, cluster.lineage) != Relation.ADOPTION:
        return ""
    return cluster.generation.digest


def describe(offered: Head, cluster: Head | None, installed: Head | None = None) -> list[str]:
    """Return the lines of a plan that say what a generation changes.

    Args:
        offered: The generation of the bundle or artifact.
        cluster: The cluster's head.
        installed: What the machines are known to have. The head is ahead of them until an update has finished.
    """
    lines = []
    if cluster and id_to_type(offered, cluster):
        lines.append(f"WARNING: this build lacks the history of {cluster.generation}, and may undo its changes")
    if not offered.facts:
        return lines
    if version := facts.built_with(offered.facts):
        lines.append(f"built with Nodebake {version}")
    changes = facts.between(cluster.facts, offered.facts) if cluster and not cluster.includes(offered.lineage) else []
    lines += facts.describe(changes)
    if installed and (more := [item for item in facts.between(installed.facts, offered.facts) if item not in changes]):
        lines += [
            f"compared with the installed {installed.generation}:",
            *(f"  {line}" for line in facts.describe(more)),
        ]
    return lines
