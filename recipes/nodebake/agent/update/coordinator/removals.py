"""Carry out the confirmed removals of objects and Helm releases, and find those that did not happen."""

from __future__ import annotations

import time
from collections.abc import Collection, Generator, Iterator
from contextlib import suppress

from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates import approvals
from nodebake.protocol.updates.rollout import Rollout

from ...controller import inventory_configmap, prune, stored_approvals
from ...controller.charts import leftovers, managed_releases, releases
from ...controller.charts.records import ReleaseRecords
from ...controller.charts.stored_release import StoredRelease
from ...controller.objects import data_objects, object_record
from ...controller.objects.checkpoint import Checkpoint
from ...controller.objects.data_objects import DataObjects
from ...kube.client import Api, get_object

NOT_ALLOWED = "etcd was restored, or the cluster has changed, since the plan was confirmed"
_DELETION_S = 30  # for finalizers, and for errors that pass
_POLL_S = 1


def run(api: Api, rollout: Rollout) -> Generator[str, None, dict[str, str]]:
    """Carry out the approved removals. A removal that fails stays pending, and affects no other removal.

    Yields:
        A progress message before each short part of the work.

    Returns:
        Title -> reason, for what the plan has announced and the cluster still has.

    Raises:
        ApiError: The API server refuses a request that does not concern a single object.
        OSError: The API server does not answer.
    """
    record = inventory_configmap.get(api)
    wanted = releases.digests(record.deployed.document) if record and record.deployed else {}
    for title in managed_releases.get(api).releases:  # an administrator's revision may have displaced a failed revision
        yield f"looking for leftovers of the Helm release {title}"
        with suppress(AgentError):
            release = StoredRelease(api, title)
            leftovers.record(api, release, release.untracked(), release.used)
    failures = yield from delete_objects(api, rollout.consent)
    yield from _forget_objects(api)
    failures |= yield from _wait_for_helm(api, rollout, wanted)
    return failures


def delete_objects(api: Api, titles: Collection[str]) -> Generator[str, None, dict[str, str]]:
    """Delete the objects with these titles if the stored rollout allows that. Yield, return and raise like run()."""
    failures = {name: NOT_ALLOWED for name in object_record.get(api).entries if name in titles}
    deadline = time.monotonic() + _DELETION_S
    while True:
        record = object_record.get(api)
        pending = {name: record.entries[name].uid for name in reversed(record.removed) if name in failures}
        names = stored_approvals.allowed(api, pending)
        if not names:
            return failures
        is_last_attempt = time.monotonic() >= deadline
        data = DataObjects(api)
        rollout = stored_approvals.rollout(api)
        checkpoint = Checkpoint.begin(api, rollout.target) if rollout and rollout.target else None
        base = checkpoint.base() if checkpoint else None
        # Without their pods, webhooks and APIServices would block the deletion of other objects.
        for name in sorted(names, key=lambda name: data_objects.api_group(name) not in data_objects.EXTENSIONS):
            yield f"deleting {name}"
            try:
                if (
                    checkpoint
                    and base
                    and name in base.entries
                    and (live := get_object(api, record.entries[name].path))
                ):
                    checkpoint.save_object(name, live)
                failures[name] = prune.delete(api, name, record.entries[name], data)
            except (AgentError, TimeoutError) as error:
                failures[name] = str(error)
        failures = {name: reason for name, reason in failures.items() if reason}
        if is_last_attempt or not failures:
            return failures
        time.sleep(_POLL_S)


def _wait_for_helm(api: Api, rollout: Rollout, wanted: Collection[str]) -> Generator[str, None, dict[str, str]]:
    """Wait for nodebake-controller, which reads the same approvals."""
    names = {
        name: name.removeprefix(approvals.RELEASE) for name in rollout.consent if name.startswith(approvals.RELEASE)
    }
    if not names:
        return {}
    deadlines: dict[int, float] = {}  # by the number of remaining releases, because Helm uninstalls one at a time
    while True:
        installed = managed_releases.get(api).releases
        failures = {name: NOT_ALLOWED for name, release in names.items() if release in installed}
        waiting = stored_approvals.allowed(api, {name: "" for name in failures if names[name] not in wanted})
        failures |= {name: installed[names[name]].error or "Helm has not finished" for name in waiting}
        deadline = deadlines.setdefault(len(waiting), time.monotonic() + rollout.timeout)
        if not waiting or time.monotonic() > deadline:
            break
        yield f"uninstalling the {waiting[0]}: {failures[waiting[0]]}"
        time.sleep(_POLL_S)
    for title, release in names.items():
        if ReleaseRecords(api, *release.split("/")).has_untrusted():
            failures[title] = "it has records that a user of the namespace may have written"
    yield from _forget_objects(api)
    left = [name for name, entry in object_record.get(api).entries.items() if entry.revision in names]
    failures |= {name: "Helm left it behind" for name in left if name not in rollout.consent}
    failures |= yield from delete_objects(api, rollout.consent.keys() & left)
    yield from _forget_objects(api)
    return failures


def _forget_objects(api: Api) -> Iterator[str]:
    """Take the removed objects out of the record if they are gone, or if no update will delete them."""
    record = object_record.get(api)
    settled = {}
    for name in record.removed:
        yield "updating the record of applied objects"
        entry = record.entries[name]
        with suppress(AgentError, TimeoutError):
            metadata = prune.find(api, entry)
            if not metadata or prune.reason_to_forget(api, name, entry, metadata):
                settled[name] = entry
    object_record.modify(api, lambda stored: stored.without(settled))
