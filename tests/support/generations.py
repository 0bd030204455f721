"""The history of two clones. One has replaced a stolen admin.conf, and the other has forgotten `git pull`."""

from __future__ import annotations

from nodebake.protocol import facts
from nodebake.protocol.descent import Head
from nodebake.protocol.facts import REVOKED, Topic
from nodebake.protocol.generation import Generation, Lineage


def child(parent: Head, number: int, admin: str = "", *, after: Head | None = None) -> Head:
    """Return the next generation, optionally with a new key in admin.conf, and with a second parent."""
    topics = dict(parent.facts)
    if admin:
        topics[Topic.CREDENTIALS] = {"admin.conf": admin}
    topics[REVOKED] = facts.revoked_after(parent.facts, topics)
    ancestors = parent.lineage.ancestors | {parent.generation.digest}
    adopted = parent.lineage.adopted | ({after.generation.digest} if after else set())
    return Head(Lineage(Generation(number, f"{parent.generation.number:06}{number:06}"), ancestors, adopted), topics)


FIRST = Head(Lineage(Generation(1, "000000000001")), {Topic.CREDENTIALS: {"admin.conf": "stolen"}})
REKEYED = child(FIRST, 2, "second")
NEWEST = child(REKEYED, 3)
FORK = child(FIRST, 9)
ADOPTION = child(FORK, 10, "third", after=NEWEST)
