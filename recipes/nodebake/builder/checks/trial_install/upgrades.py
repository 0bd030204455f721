"""Install the earlier forms of releases and objects, and find the objects that the API server does not let change."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from nodebake.builder.checks.objects import effect
from nodebake.builder.checks.trial_install import installation, refusals
from nodebake.builder.checks.trial_install.api_server import ApiServer
from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.checks.trial_install.redactor import Redactor
from nodebake.builder.checks.trial_install.selection import Part, Selection, title
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render import kinds
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_REMEDY: Final = (
    "If the cluster may run that generation, restore its value. "
    "For other ways, see recipes/docs/helm-releases.md#rejected-upgrades"
)
_REHEARSE: Final = "Try the upgrade with `sudo doit rehearse`"


def warnings(
    server: ApiServer, cluster: Cluster, selection: Selection, outcome: installation.Outcome, redactor: Redactor
) -> list[BakeWarning]:
    """Warn about each object that can be installed, but not upgraded. This replaces objects, so it must come last."""
    refused = {title(manifest) for manifest, _ in outcome.refusals}
    problems = []
    unchecked = []
    for name, part in selection.parts.items():
        manifests = [*outcome.upgraded[part], *outcome.rendered[part]] if isinstance(part, Release) else [part]
        objects = {title(manifest): manifest for manifest in manifests if not manifest.is_hook}
        for generation, old in selection.upgrades(name).items():
            reasons = selection.recall_upgrade(old, partial(_upgrade, server, old, part, [*objects.values()], redactor))
            if reasons is None:
                problem = f"cannot check the upgrade of {name} from generation {generation}"
                reason = "Helm cannot render that generation's chart and values, or the upgrade from them"
                unchecked.append(BakeWarning(Kind.UNCHECKED_UPGRADE, f"{problem}: {reason}. {_REHEARSE}", name))
                continue
            for subject in sorted(reasons.keys() & objects.keys() - refused):
                refused.add(subject)
                problem = f"cannot be upgraded from generation {generation}: {reasons[subject]}"
                problems.append((objects[subject], Kind.REJECTED_UPGRADE, problem, _REMEDY))
    return [*effect.as_warnings(cluster, problems), *unchecked]


def _upgrade(
    server: ApiServer, old: Part, new: Part, objects: Sequence[Manifest], redactor: Redactor
) -> dict[str, str] | None:
    """Replace a part's objects with its old form, and upgrade that.

    Returns:
        Title -> reason for each refusal. None if Helm cannot render the old form, or the upgrade.
    """
    items = [manifest.content for manifest in objects]
    if isinstance(old, Release) and isinstance(new, Release):
        is_same_chart = old.inputs.archive == new.inputs.archive  # then the slow definitions need not be replaced
        server.remove([item for item in items if not (is_same_chart and kinds.is_definition(item))])
        old.remove_records()
        installed = installation.install(server, [], [old])
        if installed.errors:
            return None
        _settle(server, installed.rendered[old])
        upgrade = old.with_inputs(new.inputs, revision=1 if old.record is None else 2)
        upgraded = installation.install(server, [], [upgrade])
        if old.record is not None and upgrade.record is None:  # as when a chart forbids the upgrade with `fail`
            return None
        refused = upgraded.refusals
        titles = set(map(title, objects))  # a name may contain the revision, and the next try must not find that object
        added = [item for item in upgraded.rendered.get(upgrade, ()) if not item.is_hook and title(item) not in titles]
        server.remove([manifest.content for manifest in added])
    elif isinstance(old, Manifest):
        server.remove(items)
        installation.judge(server, [old])
        _settle(server, [old])
        refused = installation.judge(server, objects)
    # A later build takes the reasons from its notes, and has not watched what the old form has looked up.
    return {title(manifest): redactor.text(refusals.reason(status)) for manifest, status in refused}


def _settle(server: ApiServer, manifests: Sequence[Manifest]) -> None:
    """Do what the cluster's controllers have done since the installation."""
    for item in (manifest.content for manifest in manifests):
        if (item["apiVersion"], item["kind"]) == ("v1", "PersistentVolumeClaim"):  # a bound claim can only grow
            capacity = next(kinds.values_at(item, ("spec", "resources", "requests")), None)
            server.request("PATCH", f"{server.path(item)}/status", {"status": {"phase": "Bound", "capacity": capacity}})
        elif item["apiVersion"] == "batch/v1" and list(kinds.values_at(item, ("spec", "ttlSecondsAfterFinished"))):
            server.remove([item])
