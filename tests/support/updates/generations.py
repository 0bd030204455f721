"""The history of two clones. One has replaced a stolen admin.conf, and the other has forgotten `git pull`."""

from dataclasses import replace

from nodebake.protocol.updates import facts
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import REVOKED, Topic
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.target import Build, ClusterTarget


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


def build(number: int) -> Build:
    """Return a build of a cluster that was installed with generation 1, which has no bundle."""
    return Build(Generation(number, f"id-{number}"), f"bundle-{number}" if number > 1 else "")


def target_after(plans: str) -> ClusterTarget:
    """Return that cluster's target after plans such as "2 3? 2". A question mark means that a plan has not finished."""
    target = ClusterTarget.first(build(1))
    for plan in plans.split():
        target = replace(target.moved_to(build(int(plan.rstrip("?"))), 0), is_finished="?" not in plan)
    return target
