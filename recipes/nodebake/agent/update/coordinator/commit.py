"""End a round of a rollout: check that its Kubernetes objects are applied, and then take the irreversible steps."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator

from nodebake.protocol import paths
from nodebake.protocol.updates import approvals
from nodebake.protocol.updates.rollout import Rollout
from nodebake.protocol.updates.target import ClusterTarget
from nodebake.protocol.updates.update_round import UpdateRound

from ...controller import inventory_configmap, stored_approvals
from ...controller.apply.apply_report import describe_refusal
from ...controller.charts import hooks, managed_releases, releases
from ...controller.inventory import read_artifact
from ...controller.inventory_configmap import InventoryRecord
from ...controller.objects import credential_objects
from ...etcd.member import removal
from ...host.log import abbreviate, printable
from ...host.system import System
from ...install import generation_record
from ...kube import masters
from ...kube.client import Api
from ..machine import catch_up
from . import key_rotation, removals
from .scheduler import HelmProgress

log = logging.getLogger(__name__)

NOT_TRIED = "waiting until nodebake-controller has applied the cluster's Kubernetes objects"


def unapplied_objects(api: Api, rollout: Rollout, manifest: UpdateRound) -> str:
    """Return why the objects and Helm charts of a rollout's target are not all applied, or "".

    Raises:
        ApiError: The API server has refused a request.
        OSError: The API server does not answer.
    """
    target = rollout.target
    record = inventory_configmap.get(api) or InventoryRecord(None)
    # Other rollbacks must not depend on a control plane that has the files of the withdrawn update.
    needs_credentials = not rollout.is_rollback or (rollout.rotates_keys and not rollout.restores_objects)
    if needs_credentials and (record.generation, record.applied) < (manifest.generation.number, True):
        return NOT_TRIED
    if target is None or target.keeps_objects or rollout.unsaved:
        return ""
    if not record.has_deployed(target):
        return NOT_TRIED
    reasons = list(_unapplied(api, record, target, rollout.deployment_id).values())
    if rollout.restores_objects and record.deployed and not releases.has_helm(record.deployed.document):
        # The machines will lose Helm.
        names = [f"{approvals.RELEASE}{title}" for title in managed_releases.get(api).releases]
        reasons += [f"uninstalling the {name}" for name in names if name in rollout.consent]
    if len(reasons) > 1:
        return f"{reasons[0]} (and {len(reasons) - 1} more)"
    return reasons[0] if reasons else ""


def refused_credentials(system: System, api: Api) -> str:
    """Return why an object with credentials is not applied, or "". Raise like unapplied_objects()."""
    record = inventory_configmap.get(api)
    if record is None or not record.refused:
        return ""
    titles = credential_objects.maintained(read_artifact(system.path(paths.INVENTORY).parent))
    return next((describe_refusal(title, reason) for title, reason in record.refused.items() if title in titles), "")


def helm_progress(api: Api, rollout: Rollout) -> HelmProgress:
    """Return how far Helm has come in this attempt of a rollout. Raise like unapplied_objects()."""
    record = inventory_configmap.get(api)
    digests = releases.digests(record.deployed.document) if record and record.deployed else {}
    installed = managed_releases.get(api)
    runs = {title: run for title, run in installed.hooks.items() if run.attempt == rollout.deployment_id}
    completed = len(digests) - len(installed.differing(digests)) + sum(run.started for run in runs.values())
    for title, run in runs.items():
        if run.hook and not installed.releases[title].digest:
            failure = installed.describe_unfinished(title) if run.is_stopped and not rollout.skips_objects else ""
            return HelmProgress(completed, run.describe(), run.state == hooks.State.RUNNING, failure)
    return HelmProgress(completed)


def running_hook(system: System, api: Api) -> str:
    """Return the title of a running hook, also of an earlier rollout, or "". Raise like unapplied_objects()."""
    if all(outcome.digest for outcome in managed_releases.get(api).releases.values()):
        return ""
    with masters.connect(system) as administrator:
        return next((hook.title for hook in hooks.running(administrator)), "")


def _unapplied(api: Api, record: InventoryRecord, target: ClusterTarget, attempt: str) -> dict[str, str]:
    """Return title -> progress message for the refused objects and the unfinished Helm releases.

    Args:
        attempt: Rollout.deployment_id.
    """
    messages = {
        title: f"waiting for Kubernetes objects: {describe_refusal(title, reason)}"
        for title, reason in record.refused.items()
    }
    if target.is_rollback:
        installed = managed_releases.get(api)
        if installed.awaits_rollback(target):
            errors = installed.rollback_errors(attempt)
            messages |= {f"{approvals.RELEASE}{title}": f"waiting for Helm: {error}" for title, error in errors.items()}
            if not errors:
                messages["Helm releases"] = "waiting for Helm: the releases are being rolled back"
    elif record.deployed is not None and (digests := releases.digests(record.deployed.document)):
        installed = managed_releases.get(api)
        for title in installed.differing(digests):
            messages[f"{approvals.RELEASE}{title}"] = f"waiting for Helm: {installed.describe_unfinished(title)}"
    return messages


def revoke(system: System, rollout: Rollout) -> Iterator[str]:
    """Delete the confirmed RBAC bindings. Yield and raise like run(), which tries again and reports the failures."""
    if bindings := {title for title in rollout.consent if title.startswith(approvals.BINDINGS)}:
        with masters.connect(system) as api:
            yield from removals.delete_objects(api, bindings)


def finish_keys(system: System, rollout: Rollout, manifest: UpdateRound) -> Iterator[str]:
    """Take the first steps of run(), which shut out older credentials and therefore never wait for workloads."""
    if rollout.rotates_keys or (rollout.has_bundle and (not rollout.is_rollback or _has_finished(system, manifest))):
        yield "recording the finished generation"
        catch_up.record_finished(system, rollout.manifest, manifest)
    with masters.connect(system) as api:
        yield from key_rotation.update_objects(system, api, manifest.keys)


def _has_finished(system: System, manifest: UpdateRound) -> bool:
    """Return whether a withdrawn round had finished. New machines need its entry, which a restored site has lost."""
    finished = generation_record.ask_etcd(system).record.finished
    return finished is not None and finished.generation == manifest.generation


def run(system: System, rollout: Rollout, manifest: UpdateRound, warn: Callable[[str], None]) -> Iterator[str]:
    """Take the irreversible steps of a round, with a short-lived administrator's certificate. All can be repeated.

    Args:
        rollout: The rollout, in the state COMMITTING.
        manifest: The round.
        warn: Called with a message if objects were skipped, or if announced removals have not happened.

    Yields:
        A progress message before each short part of the work. The caller may pause there.

    Raises:
        AgentError: The API server or etcd has refused a request.
        OSError: The API server or etcd does not answer.
    """
    yield from finish_keys(system, rollout, manifest)
    if rollout.round < len(rollout.rounds):
        return
    with masters.connect(system) as api:
        failures = yield from removals.run(api, rollout)
        record = inventory_configmap.get(api) if rollout.skips_objects else None
        skipped = _unapplied(api, record, rollout.target, rollout.deployment_id) if record and rollout.target else {}
        if rollout.has_bundle and not rollout.is_rollback:
            yield "retiring the etcd members of removed machines"  # last, because this control plane may be among them
            failures |= _retire_members(system, api, rollout, manifest)
    if skipped:
        warn(f"not applied: {abbreviate(skipped)}")
    lines = [printable(f"{name} ({reason})", 400) for name, reason in failures.items()]
    for line in lines:
        log.warning("not removed: %s", line)
    if lines:
        warn(f"not removed: {abbreviate(lines)}")


def _retire_members(system: System, api: Api, rollout: Rollout, manifest: UpdateRound) -> dict[str, str]:
    """Return title -> reason for the announced members that are not retired."""
    announced = {name: "" for name in rollout.consent if name.startswith(approvals.MEMBER)}
    allowed = stored_approvals.allowed(api, announced)
    addresses = [name.removeprefix(approvals.MEMBER) for name in allowed]
    etcd = generation_record.ask_etcd(system).member
    removal.retire(etcd, manifest.generation.number, addresses, removal.staying(manifest))
    return {name: removals.NOT_ALLOWED for name in announced if name not in allowed}
