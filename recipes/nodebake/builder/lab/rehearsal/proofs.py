"""Decide which controllers a rehearsal has seen at work, and which images they have started. No I/O.

Kubernetes does not record who has created an object. So a workload counts for the controller that may write the custom
resource that owns it, and a workload without such an owner for the controller in its namespace.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

from nodebake.builder.checks.objects import controller_images, controllers
from nodebake.builder.checks.objects.named_images import references
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.lab.rehearsal.verdicts import Snapshot, Status, Verdict, images_of, title_of
from nodebake.builder.render import kinds
from nodebake.protocol.images.image_names import containerd_name
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

_SHIPPERS = ("nodebake", "helm", "kubectl")  # the field managers of the site's objects and of the rehearsal's Jobs
_Account = tuple[str, str]


def row_title(controller: str) -> str:
    """Return the title of the row for a name from controller_images.find()."""
    return f"Images of {controller_images.title_of(controller)}"


def verdicts(snapshot: Snapshot, rows: Mapping[str, Verdict]) -> dict[str, Verdict]:
    """Return a row for each controller. `rows` has the final verdicts of the snapshot's workloads."""
    live = {title_of(item): controllers.account_of(item) for item, _ in snapshot.workloads()}
    titles = {name: title for name in snapshot.state.controllers if (title := controller_images.title_of(name)) in live}
    work: dict[_Account, list[str]] = defaultdict(list)
    images: dict[_Account, set[str]] = defaultdict(set)
    for creators, work_titles, started in _work(snapshot, {live[title] for title in titles.values()}):
        if len(creators) == 1:  # work that another controller may have done proves nothing
            (account,) = creators
            work[account] += work_titles
            images[account] |= started
    results = {}
    for name, title in titles.items():
        account = live[title]
        unready = [part for part in (title, *work[account]) if part in rows and rows[part].status is not Status.READY]
        if unready:
            missing = [image for part in unready for image in rows[part].missing_images]
            verdict = Verdict(Status.UNTESTABLE, f"{unready[0]} is not ready", missing)
        elif any(row.missing_images for row in rows.values()):  # it may have deleted a pod that could not start
            verdict = Verdict(Status.UNTESTABLE, "other pods lack images")
        elif not work[account]:
            verdict = Verdict(Status.UNTESTABLE, "no pod is known to come from it. Add a sample custom resource")
        elif outdated := sorted(images[account].difference(snapshot.state.images)):
            verdict = Verdict(Status.UNTESTABLE, f"its pods run {outdated[0]}, which the site's build lacks")
        else:
            verdict = Verdict(Status.READY, "seen at work", started_images=sorted(images[account]))
        results[row_title(name)] = verdict
    return results


def inherited(
    names: Iterable[str], installed: Mapping[str, Verdict], updated: Mapping[str, Verdict]
) -> Iterator[tuple[str, Verdict]]:
    """Yield other rows for the new versions of controllers that may only have kept the earlier version's pods."""
    for title in map(row_title, names):
        if title in installed and updated.get(title) == installed[title] and installed[title].status is Status.READY:
            reason = "its pods have the same images as with its earlier version. Rehearse again with from=."
            yield title, Verdict(Status.UNTESTABLE, reason)


def _work(snapshot: Snapshot, accounts: Collection[_Account]) -> Iterator[tuple[set[_Account], list[str], set[str]]]:
    """Yield the accounts that may have started some images, the titles of the rows that must be ready, and the images.

    The images that a custom resource names are left out, because the build checks them in the site's own resources.
    """
    webhooks = controllers.injectors([Manifest(item, "") for item in snapshot.objects])
    injectors = {controllers.account_of(webhook.content) for webhook in webhooks}.intersection(accounts)
    for item, pods in snapshot.workloads():
        if not pods:
            continue
        own = set(map(containerd_name, images_of(item)))
        if added := {containerd_name(image) for pod in pods for image in images_of(pod)} - own:
            yield injectors, [title_of(item)], added
        if owner := snapshot.owner_of(item):
            named = {containerd_name(image) for image, _, _ in references(owner.get("spec"))}
            yield _operators(snapshot, owner, accounts), [title_of(item), kinds.title(owner)], own - named
        elif not _is_shipped(item):
            yield {account for account in accounts if account[0] == kinds.namespace(item)}, [title_of(item)], own


def _operators(snapshot: Snapshot, resource: Json, accounts: Collection[_Account]) -> set[_Account]:
    """Return the accounts that may write a custom resource. Those that may write everything come last."""
    group, _ = kinds.group_kind(resource)
    plural = snapshot.definition_of(resource)["spec"]["names"]["plural"]
    writers = {
        account
        for name in (plural, f"{plural}/status")
        for account in controllers.accounts_that_may(snapshot.objects, name, "update", "patch", group=group)
        if account in accounts
    }
    return writers - controllers.accounts_that_may(snapshot.objects, "*", "update", "patch", group="*") or writers


def _is_shipped(item: Json) -> bool:
    """Return whether a workload is one of the site's own, or a part of another built-in workload."""
    managers = kinds.texts_at(item, "metadata", "managedFields", "manager")
    is_part = workloads.controller_of(item).get("kind") in ("CronJob", "Job", "ReplicaSet", "ReplicationController")
    return is_part or any(name.startswith(_SHIPPERS) for name in managers)
