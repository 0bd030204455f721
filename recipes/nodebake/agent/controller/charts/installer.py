"""Decide which release Helm works on next, and on which control plane.

Helm runs after the target's objects were applied: during the cluster's installation, and later only while a confirmed
rollout runs. A revision that an administrator has made since the first try of an entry stands until the entry changes.
In an update, Helm waits until the machines have had their turns, because a drain or a restart would interrupt a hook.
A rollback reads no entry: it returns each release that has an undo record to that record.
A release that is gone stays so until it is restored, or until a plan has taken it off ManagedReleases.installed.

Helm has no lock, so ManagedReleases has one. The holder renews the lock while Helm runs, and kills Helm as soon as a
write fails. Another control plane takes over after it has seen no write for a minute. No clocks are compared.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RELEASE
from nodebake.protocol.updates.rollout import Rollout

from ...host.files import write_atomic
from ...kube.backoff import KeyedBackoff, RetryLoop
from ...kube.client import Api, ApiError
from .. import stored_approvals
from ..config import ControllerConfig
from ..deployment import Deployment
from ..objects import object_record
from ..objects.checkpoint import Checkpoint, Kind
from . import hooks, leftovers, managed_releases, release_rollback, releases
from .helm import Helm
from .managed_releases import Attempt, HookRun, ManagedReleases, Outcome
from .records import HelmError, ReleaseRecords, blocks_upgrades, has_succeeded, is_gone, last_manual, stamp_of
from .releases import HelmRelease
from .state import Missing
from .stored_release import StoredRelease, read_chart

log = logging.getLogger(__name__)

_TAKE_OVER_S = 60.0
_WRITE_TIMEOUT_S = 10.0  # a holder must notice a failed write long before another control plane takes over
_POLL_S = 1.0  # while something remains to be done
_RESYNC_S = 30.0
_OBJECTS_FIRST_S = 40.0
_FIRST_TRY_S = 300.0  # in the first installation, a hook may need a later release. Each further try lasts twice as long


class _Interrupted(Exception):
    """Helm has lost the permission to run."""


class ChartInstaller:
    """Makes the cluster's Helm releases follow the target.

    Args:
        config: Addresses and files on this machine.
        program: Path of helm.
        api: A client with the controller's regular certificate.
        deployed: Returns the target if the cluster has applied its objects, otherwise None.
    """

    def __init__(
        self, config: ControllerConfig, program: Path, api: Api, deployed: Callable[[], Deployment | None]
    ) -> None:
        self._config = config
        self._program = program
        self._api = api
        self._deployed = deployed
        self._masters = config.masters_identity("charts.pem")
        self._wake = threading.Event()
        self._managed = ManagedReleases()
        self._unchanged_since = time.monotonic()
        self._unconfirmed_at = time.monotonic()
        self._pauses = KeyedBackoff(initial=10, maximum=600)  # by plan, attempt and title
        self._tries: Counter[str] = Counter()  # by title
        self._revisions: dict[str, list[Json]] = {}  # title -> ReleaseRecords.trusted()
        self._revisions_read_at = time.monotonic()
        self._charts: dict[str, Json] = {}  # UID of a release's last record -> read_chart(), because records are large

    def wake(self) -> None:
        """Check the releases now, because the cluster's inventory or this machine's artifact has changed."""
        self._wake.set()

    def run(self) -> NoReturn:
        retry = RetryLoop("install the cluster's Helm charts", maximum=60)
        while True:
            self._wake.clear()
            try:
                delay = self._reconcile()
                retry.succeeded()
            except Exception as error:
                delay = retry.failed(error)
            self._wake.wait(delay)

    def _reconcile(self) -> float:
        """Run Helm at most once. Return the seconds until the next check."""
        deployment = self._deployed()
        if deployment is None:
            return _RESYNC_S
        document = deployment.inventory.document
        if not (releases.has_helm(document) or deployment.target.is_rollback):
            return _RESYNC_S
        self._read_managed()
        digests = releases.digests(document)
        self._read_revisions(list(digests))
        changed = self._managed.differing(digests)
        removed = [title for title in reversed(list(self._managed.releases)) if title not in digests]
        rollout = stored_approvals.running(self._api, deployment.target)
        due = [title for title in changed if rollout or self._is_first_installation(deployment, title, digests[title])]
        self._report(deployment, due, removed)
        awaits_rollback = self._managed.awaits_rollback(deployment.target)
        if not (changed or removed or awaits_rollback):
            return _RESYNC_S
        uninstalled = self._confirmed(deployment, rollout, removed)
        if self._is_held_by_another() or (rollout and rollout.has_turns_left):
            return _POLL_S
        if not (deployment.folder or deployment.target.is_rollback):
            return _POLL_S
        undo = self._undo_records(deployment) if rollout and awaits_rollback else {}
        if deployment.target.is_rollback:
            due = list(undo)
            uninstalled = [title for title in uninstalled if title not in undo]
        for title in (*uninstalled, *due):
            key = f"{deployment.target.sequence} {rollout.attempt if rollout else 0} {title}"
            release = None
            if deployment.folder and title in digests and title not in undo:
                release = releases.read(deployment.folder, document)[title]
            if not self._hooks_allow(rollout, title, release):
                if title in due and rollout and not rollout.skips_objects:
                    break  # the rollout may pause, which would interrupt the hooks of the next release
            elif not self._pauses.remaining(key):
                self._operate(deployment, rollout, title, release, undo.get(title))
                if self._managed.releases.get(title, Outcome()).error:
                    self._pauses.extend(key)
                return 0.0
        return _POLL_S

    def _hooks_allow(self, rollout: Rollout | None, title: str, release: HelmRelease | None) -> bool:
        """Return whether Helm would neither kill nor repeat a hook. Otherwise store the reason."""
        with self._config.connect(self._masters, _WRITE_TIMEOUT_S) as api:
            started = hooks.of_unfinished_run(api, title)
            run = hooks.judge(started, self._managed.hooks.get(title, HookRun()), rollout)
            if rollout and rollout.is_rollback and not hooks.must_wait(started, rollout):
                started = hooks.running(api) or started  # this release may be the database of another release's hook
            if not (run.is_stopped or hooks.must_wait(started, rollout)):
                run = run._replace(hook="", state="", log="")  # of a hook for which Helm has waited
                # The run is stored with the lock.
                self._managed = replace(self._managed, hooks={**self._managed.hooks, title: run})
                return True
            run = hooks.follow(api, started, run, release.values if release else "")
            error = f"the Helm release {title} is waiting until a hook has ended"
            if run.is_stopped:
                error = (
                    self._managed.releases.get(title, Outcome()).error or f"the Helm release {title} was interrupted"
                )
            outcomes = {**self._managed.releases, title: Outcome(error=error)}
            blocked = replace(self._managed, holder="", releases=outcomes, hooks={**self._managed.hooks, title: run})
            if blocked != self._managed:
                self._managed = managed_releases.put(api, blocked)
        return False

    def _undo_records(self, deployment: Deployment) -> dict[str, Json]:
        """Return title -> undo record in the order of the rollback. If none is left, note that in ManagedReleases."""
        with self._config.connect(self._masters, _WRITE_TIMEOUT_S) as api:
            records = Checkpoint(api, deployment.target.build).read(Kind.RELEASE)
            if not records:
                self._managed = managed_releases.put(
                    api, replace(self._managed, holder="", undone=deployment.target.sequence)
                )
        order = [*releases.digests(deployment.inventory.document), *records]
        return {title: records[title] for title in order if title in records}

    def _is_first_installation(self, deployment: Deployment, title: str, digest: str) -> bool:
        """Return whether a release needs no plan. Only a plan replaces what somebody else has installed."""
        target = deployment.target
        if target.sequence or target.is_restored or self._managed.generation > deployment.inventory.generation:
            return False
        if self._is_missing(title, self._revisions[title]):
            return False
        return self._managed.has_tried(title, digest) or not any(map(has_succeeded, self._revisions[title]))

    def _is_missing(self, title: str, revisions: Sequence[Json]) -> bool:
        return title in self._managed.installed and is_gone(revisions)

    def _confirmed(self, deployment: Deployment, rollout: Rollout | None, removed: Sequence[str]) -> list[str]:
        """Return the releases to uninstall now. Objects go first, because their finalizers may need a release."""
        if rollout is None:
            self._unconfirmed_at = time.monotonic()
            return []
        if not releases.has_helm(deployment.inventory.document):  # the machines are about to lose Helm in a rollback
            return [title for title in removed if f"{RELEASE}{title}" in rollout.consent]
        allowed = stored_approvals.allowed(self._api, {f"{RELEASE}{title}": "" for title in removed})
        if not allowed:
            self._unconfirmed_at = time.monotonic()
        elif time.monotonic() - self._unconfirmed_at < _OBJECTS_FIRST_S:
            record = object_record.get(self._api)
            names = [name for name in record.removed if not record.entries[name].revision.startswith(RELEASE)]
            if stored_approvals.allowed(self._api, {name: record.entries[name].uid for name in names}):
                return []
        return [name.removeprefix(RELEASE) for name in allowed]

    def _read_managed(self) -> None:
        stored = managed_releases.get(self._api)
        if stored.version != self._managed.version:
            self._unchanged_since = time.monotonic()
        if stored.releases != self._managed.releases:
            self._revisions = {}
        self._managed = stored

    def _read_revisions(self, titles: list[str]) -> None:
        if titles and (titles != list(self._revisions) or time.monotonic() - self._revisions_read_at >= _RESYNC_S):
            with self._config.connect(self._masters, _WRITE_TIMEOUT_S) as api:
                revisions = {}
                charts = {}
                for title in titles:
                    records = ReleaseRecords(api, *title.split("/"))
                    revisions[title] = records.trusted()
                    for last in revisions[title][-1:]:
                        charts[last["uid"]] = self._charts.get(last["uid"]) or read_chart(records, last["name"])
            self._revisions = revisions
            self._charts = charts
            self._revisions_read_at = time.monotonic()
            self._stamp_revisions()

    def _stamp_revisions(self) -> None:
        """Stamp the last revision of each installed release. See ReleaseRecords.stamp()."""
        digests = {title: outcome.digest for title, outcome in self._managed.releases.items() if outcome.digest}
        latest = {title: last for title in digests for last in self._revisions.get(title, ())[-1:]}
        due = {title: last for title, last in latest.items() if has_succeeded(last) and not stamp_of(last)}
        if not due or managed_releases.get(self._api).version != self._managed.version:  # the revisions may be newer
            return
        with self._config.connect(self._masters, _WRITE_TIMEOUT_S) as api:
            for title, last in due.items():
                try:
                    ReleaseRecords(api, *title.split("/")).stamp(last, digests[title], self._charts[last["uid"]])
                except (ApiError, TimeoutError) as error:  # a webhook that refuses Secrets must not delay Helm
                    log.debug("cannot stamp the record of the Helm release %s: %s", title, error)

    def _is_held_by_another(self) -> bool:
        """Return whether Helm may be running elsewhere. On this machine, systemd ends Helm with the controller."""
        is_alive = time.monotonic() - self._unchanged_since < _TAKE_OVER_S
        return self._managed.holder not in ("", self._config.node) and is_alive

    def _operate(
        self,
        deployment: Deployment,
        rollout: Rollout | None,
        title: str,
        release: HelmRelease | None,
        undo: Json | None,
    ) -> None:
        """Take the lock, run Helm, and record the outcome. Without `release` and `undo`, uninstall the release."""
        if not self._program.exists():
            raise AgentError("this machine's payload has no Helm", "Update the machine with the newest build")
        with self._config.connect(self._masters, _WRITE_TIMEOUT_S) as api:
            self._save_undo(api, deployment, title)
            if not self._take_lock(api, deployment, title, release.digest if release else ""):
                return
            self._revisions = {}
            outcomes = dict(self._managed.releases)
            if rollout and rollout.is_rollback and rollout.consent:
                for name in outcomes:
                    with suppress(AgentError):  # Helm reports what still blocks it
                        if not hooks.must_wait(hooks.of_unfinished_run(api, name), rollout):
                            leftovers.clear_the_way(api, StoredRelease(api, name), rollout.consent)
            if outcome := self._run_helm(api, deployment, rollout, title, release, undo):
                outcomes[title] = outcome
            else:
                del outcomes[title]
            if undo and not (outcome and outcome.error):  # with the lock, so that no control plane repeats the run
                self._managed = managed_releases.put(api, replace(self._managed, releases=outcomes))
                Checkpoint(api, deployment.target.build).forget(Kind.RELEASE, title)
            self._managed = managed_releases.put(api, replace(self._managed, holder="", releases=outcomes))

    def _save_undo(self, api: Api, deployment: Deployment, title: str) -> None:
        """Save a release. If that is refused, also store the reason, so that the update reports it."""
        try:
            if checkpoint := Checkpoint.begin(api, deployment.target):
                with suppress(HelmError):  # Helm does not run with a record that cannot be parsed
                    release_rollback.save(checkpoint, self._managed, title)
        except ApiError as error:
            if outcome := self._managed.releases.get(title):
                refused = outcome._replace(error=f"cannot save the Helm release {title} for a rollback: {error}")
                self._managed = managed_releases.put(
                    api, replace(self._managed, releases={**self._managed.releases, title: refused})
                )
            raise

    def _take_lock(self, api: Api, deployment: Deployment, title: str, digest: str) -> bool:
        """Return False if another control plane was faster.

        The same write lists the release before Helm creates anything, so that a crash leaves nothing unknown behind.
        """
        outcomes = dict(self._managed.releases)
        attempts = dict(self._managed.attempts)
        records = ReleaseRecords(api, *title.split("/"))
        error = outcomes.get(title, Outcome()).error
        if records.has_untrusted():  # the records that an administrator adopts are no correction
            attempts.pop(title, None)
        elif not self._managed.has_tried(title, digest):
            revisions = records.trusted()
            if digest and blocks_upgrades(revisions):
                attempts.pop(title, None)  # the `helm rollback` that unblocks the release is no correction either
            else:
                attempts[title] = Attempt(digest, last_manual(revisions).get("uid", ""))
                error = ""
        outcomes[title] = Outcome(error="" if self._managed.hooks.get(title, HookRun()).confirmed else error)
        generation = deployment.inventory.generation
        taken = replace(self._managed, holder=self._config.node, releases=outcomes, attempts=attempts)
        try:
            self._managed = managed_releases.put(api, replace(taken, generation=max(taken.generation, generation)))
        except ApiError as refusal:
            if refusal.status != 409:
                raise
            return False
        return True

    def _correction(self, api: Api, release: HelmRelease) -> Json:
        """Return the labels of an administrator's revision that Helm must not overwrite, or {}."""
        manual = last_manual(ReleaseRecords(api, *release.title.split("/")).trusted())
        return manual["labels"] if self._managed.yields_to(manual, release.title, release.digest) else {}

    def _run_helm(
        self,
        api: Api,
        deployment: Deployment,
        rollout: Rollout | None,
        title: str,
        release: HelmRelease | None,
        undo: Json | None,
    ) -> Outcome | None:
        """Return the release's new entry in ManagedReleases, or None if the release is no longer managed."""
        target = deployment.target
        deadline = time.monotonic() + _FIRST_TRY_S * 2 ** min(self._tries[title], 8)
        self._tries[title] += 1

        def heartbeat() -> None:
            running = stored_approvals.running(api, target)
            run = self._managed.hooks.get(title, HookRun())
            with suppress(AgentError, OSError):  # Helm has to go on, even if its progress is unknown
                started = hooks.of_unfinished_run(api, title)
                if started and started[0].started != run.confirmed:
                    run = hooks.follow(api, started, run, release.values if release else "")
            if running:  # Helm may outlast a short pause
                run = run._replace(attempt=running.deployment_id)
            self._managed = managed_releases.put(api, replace(self._managed, hooks={**self._managed.hooks, title: run}))
            current = self._deployed()
            is_installation = current is not None and current.target.sequence == target.sequence == 0
            if not (is_installation or running):
                raise _Interrupted("the update was paused or ended while Helm ran")
            if not running and time.monotonic() > deadline:
                raise _Interrupted("a hook has not ended yet")
            if release and self._correction(api, release):
                raise _Interrupted("an administrator has run Helm at the same time")

        config = self._config
        approved = rollout.consent if rollout else {}
        helm = Helm(self._program, config.server, config.authority, config.runtime, api, heartbeat, approved)
        verb = "install" if release else "uninstall"
        try:
            if (release or undo) and self._is_missing(title, ReleaseRecords(api, *title.split("/")).trusted()):
                missing = Missing.of_release(title)
                return Outcome(error=f"{missing.problem}. Pause the update, and run: {missing.restore_command}")
            if undo:
                verb = "roll back"
                log.info("rolling back the Helm release %s", title)
                has_earlier_data = rollout is not None and title.partition("/")[0] in rollout.held_namespaces
                return helm.roll_back(title, undo, runs_hooks=not has_earlier_data)
            if release and (correction := self._correction(api, release)):
                if correction["status"] == "deployed":
                    return Outcome(release.digest)
                raise HelmError(
                    f"an administrator's revision {correction['version']} has the status {correction['status']}",
                    "Complete the correction with `helm rollback` or `helm upgrade`",
                )
            log.info("%sing the Helm release %s", verb, title)
            if release:
                helm.install(release)
            else:
                helm.uninstall(title)
        except (HelmError, _Interrupted) as error:
            message = f"cannot {verb} the Helm release {title}: {error}"
            log.warning("%s", message)
            return Outcome(error=message)
        log.info("%sed the Helm release %s", verb, title)
        return Outcome(release.digest) if release else None

    def _report(self, deployment: Deployment, due: Sequence[str], removed: Sequence[str]) -> None:
        """Write the versions of the releases, and how they differ from the target, for `nodebake status`."""
        warnings = []
        versions = []
        for title, digest in releases.digests(deployment.inventory.document).items():
            for last in self._revisions[title][-1:]:
                versions.append({"name": title, "status": last["labels"]["status"], **self._charts[last["uid"]]})
            outcome = self._managed.releases.get(title, Outcome())
            manual = last_manual(self._revisions[title])
            if self._is_missing(title, self._revisions[title]):
                warnings.append(Missing.of_release(title, is_rolled_back=deployment.target.is_rollback).text)
            elif manual and (outcome.digest == digest or self._managed.yields_to(manual, title, digest)):
                warnings.append(
                    f"an administrator has changed the Helm release {title}. Revision {manual['labels']['version']}"
                    f" ({manual['labels']['status']}) stays until the entry in helmCharts changes"
                )
            elif title in due:
                warnings.append(self._managed.describe_unfinished(title))
            elif outcome.digest != digest:
                reason = outcome.error or f"the Helm release {title} differs from the target generation"
                warnings.append(f"{reason}. Helm waits, because no update is running")
        warnings += [error for title in removed if (error := self._managed.releases[title].error)]
        report = {
            "deployed": deployment.inventory.build_id,
            "warnings": warnings,
            "releases": versions,
        }
        write_atomic(self._config.runtime / "charts.json", json.dumps(report), mode=0o600)
