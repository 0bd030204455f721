"""Check a build against the cluster's history, and record the build as a generation."""

from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

from nodebake.builder.checks import changes, downgrades
from nodebake.builder.credentials import fingerprints
from nodebake.builder.credentials.profiles import admin_owner, owner_word
from nodebake.builder.model.cluster import Node, join_ranges
from nodebake.builder.model.history import Difference, History
from nodebake.builder.site import facts, git_log, inputs
from nodebake.builder.site.context import Build
from nodebake.builder.site.ownership import NO_HISTORY
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.updates.facts import Facts, Topic, natural_order
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rotation import KINDS
from nodebake.protocol.versions import distance

# A topic that is not shown. Its keyed digests cover all that the other topics may leave out.
_STATE = "state"
_DECLARED = "declared"
_ALL = "all"
_ROUNDS = "rounds of key rotations"
RETURNING = "returningMachines"  # for accept=


@cache
def recorded(build: Build) -> History:
    """Return the history that ends with this build. All payloads and operating systems must be built before.

    Raises:
        BakeError: The build has a change that a running cluster cannot take, or a downgrade.
    """
    return build.ownership.change_history(partial(_with_build, build), build.newest_secrets)


def _with_build(build: Build, history: History) -> History:
    history = with_base(build, history)
    second_parent = build.after if build.after and not history.knows(build.after) else None
    state = inputs.desired_state(build)
    # A generation records the decision. Otherwise every clone would find the revert in git's log again.
    accepts_revert = NO_HISTORY in build.host.accepted and git_log.reverted_version(build.ownership.history_path)
    if history.facts.get(_STATE, {}).get(_ALL) == state and not second_parent and not accepts_revert:
        return history
    # Each round that the keys have had takes a number, because a bundle may contain all these rounds.
    rounds = build.newest_secrets.keys.number
    current: Facts = {
        **facts.declared(build),
        **facts.built(build),
        **(check_changes(build) or {topic.value: history.facts.get(topic, {}) for topic in changes.Restricted}),
        _STATE: {_DECLARED: inputs.declared_state(build), _ALL: state, _ROUNDS: str(rounds)},
    }
    downgrades.check(history, current, build.host.accepted, build.host.choices.path)
    return history.extended(
        current,
        rounds=rounds,
        second_parent=second_parent,
        accepted=build.host.accepted,
        reinstated=_returning(build, history),
    )


def with_base(build: Build, history: History) -> History:
    """Return the history with the base that `since=` names. Raise BakeError if it has no such generation."""
    if build.since is None:
        return history
    if build.since not in {record.generation.number for record in history.records}:
        raise BakeError(
            f"cannot use since={build.since}: the history has no such generation. Its last is {history.newest.number}",
            where=build.ownership.history_path,
            remedy="use the number that nodebake status shows. If another Git clone has built it, run git pull",
        )
    return history.with_since(build.since)


def generation(build: Build) -> Generation:
    """Return the generation of this build. An earlier round of a key rotation has the same ID, and a lower number."""
    newest = recorded(build).newest
    later_rounds = build.newest_secrets.keys.number - build.secrets.keys.number
    return newest._replace(number=newest.number - later_rounds)


def lineage(build: Build, node: Node | None = None) -> Lineage:
    """Return the lineage of this build. For a worker or a load balancer, return that of the machine's last change."""
    if node is None or node.has_generation:
        return replace(recorded(build).lineage, generation=generation(build))
    return recorded(build).last_change(facts.of_machine(node))


class BundleScope(NamedTuple):
    """The parts that an update bundle leaves out, because the cluster has them whichever bundles were skipped.

    Attributes:
        base: Number of the oldest generation that can take the bundle.
        omitted: blob_id() of layers, of blobs of images, and of files of operating systems.
        finished_rounds: How many rounds of key rotations are left out.
    """

    base: int
    omitted: frozenset[str] = frozenset()
    finished_rounds: int = 0


def bundle_scope(history: History, *, is_complete: bool) -> BundleScope:
    """Return the scope of the bundle for the last generation."""
    if not history.is_base_known:
        return BundleScope(1)
    if is_complete:
        return BundleScope(_oldest_updatable(history.with_since(0)))
    omitted = frozenset(history.held_since_base(facts.BLOBS))
    finished_rounds = int(history.base.facts[_STATE][_ROUNDS])
    return BundleScope(_oldest_updatable(history), omitted, finished_rounds)


def _oldest_updatable(history: History) -> int:
    """Return the base's number, or a later one if an update would skip a minor version or replace all etcd members."""
    versions, machines = changes.Restricted.VERSIONS, changes.Restricted.MACHINES
    number = history.base.newest.number
    members = set(changes.etcd_members(history.facts))
    older: Difference = {topic: history.base.facts[topic] for topic in (versions, machines)}
    for record in history.after_base:
        steps = distance(str(older[versions]["kubernetes"]), history.facts[versions]["kubernetes"])
        if steps > 1 or members.isdisjoint(changes.etcd_members(older)):
            number = record.generation.number
        older = {topic: {**values, **record.difference.get(topic, {})} for topic, values in older.items()}
    return number


@cache
def check_changes(build: Build) -> Facts | None:
    """Return the facts that a running cluster restricts, or None if the site's files are those of the last generation.

    Raises:
        BakeError: For changes that a running cluster cannot take.
    """
    history = with_base(build, build.ownership.history())
    if history.facts.get(_STATE, {}).get(_DECLARED) == inputs.declared_state(build):
        return None
    current = changes.restricted_values(build.cluster, build.secrets.serial_seed)
    changes.check(build.cluster, history, current, build.host.accepted)
    return current


def check_changes_without_secrets(build: Build) -> None:
    """Check as check_changes() does, except for objects: the digests of their immutable fields need a secret key.

    Raises:
        BakeError: For changes that a running cluster cannot take, and if the cluster's history is missing.
    """
    ownership = build.ownership
    if ownership.id_path.exists() and not ownership.history_path.exists() and NO_HISTORY not in build.host.accepted:
        problem = "cannot check for changes of a running cluster: the history is missing"
        raise BakeError(problem, where=ownership.history_path, remedy="restore it from git or from a backup")
    history = with_base(build, ownership.history())
    changes.check(build.cluster, history, changes.restricted_values(build.cluster, None), build.host.accepted)


def replace_revoked(build: Build) -> None:
    """Replace the credentials that the history has revoked: of a machine that returns, or in a restored store.

    Raises:
        BakeError: A shared key was revoked. Replacing such a key restarts all machines, so the operator decides.
            Or check_returning() fails.
    """
    credentials = fingerprints.of(build.cluster, build.newest_secrets)
    history = with_base(build, build.ownership.history())
    returning = check_returning(build)
    names = [name for name in history.revoked_among(credentials) if name not in returning]
    if shared := [name for name in names if name in KINDS]:
        raise BakeError(
            f"cannot use this secret store: the history has replaced its keys for {', '.join(shared)}",
            where=build.store_dir,
            remedy=f"restore the newest store. If the cluster never got its keys, run "
            f"doit rekey {' '.join(shared)} accept=secretStore",
        )
    if names:
        admins = {owner_word(owner): owner for owner in map(admin_owner, build.cluster.admins)}
        build.rekey({admins.get(name, name) for name in names})
        build.host.progress.note(f"Generated new credentials for {join_ranges(names)}: the earlier ones were revoked.")


def check_returning(build: Build) -> set[str]:
    """Return the removed machines that are back. Raise BakeError until the operator accepts their old credentials."""
    returning = _returning(build, with_base(build, build.ownership.history()))
    if returning and RETURNING not in build.host.accepted:
        machines = sorted(returning, key=natural_order)
        raise BakeError(
            f"cannot add {join_ranges(machines)} again: the removal in an earlier build has revoked the credentials",
            where=build.cluster.file,
            remedy="if that build never reached the cluster, discard its media, and keep the credentials: build with "
            f"`accept={','.join(sorted({*build.host.accepted, RETURNING}))}`\n"
            f"  -> Otherwise run `doit rekey {' '.join(machines)}`, and build again. Earlier ISOs then cannot join",
        )
    return returning


def _returning(build: Build, history: History) -> set[str]:
    """Return the machines that were removed after the base, and are back with their last credentials.

    A receipt has no say, because this decides whether credentials are replaced without a question, or valid again.
    """
    added = {node.name for node in build.cluster.nodes} - {*history.facts.get(Topic.MACHINES, ()), *history.rekeyed}
    return {
        name
        for topic, values in fingerprints.of(build.cluster, build.newest_secrets).items()
        for name, _ in values.items() & history.without_receipt.first_and_last(topic)[1].items()
        if name in added
    }


def revocation_warnings(build: Build) -> list[BakeWarning]:
    """Warn about machines and administrators that have left the cluster file, perhaps through a typing error."""
    history = build.ownership.history()
    # Repeat the warning until the next change, because a later run may write the bundle.
    while history.facts.get(_STATE, {}).get(_DECLARED) == inputs.declared_state(build):
        history = history.parent
    before = history.facts
    current = fingerprints.of(build.cluster, build.newest_secrets)
    removed = {name for topic, values in current.items() for name in before.get(topic, ()) if name not in values}
    names = join_ranges(sorted(removed, key=natural_order))
    text = f"the last change removes {names}, and revokes the credentials. If that is a mistake, do not ship it"
    return [BakeWarning(Kind.REVOKED_CREDENTIALS, text, min(removed))] if removed else []
