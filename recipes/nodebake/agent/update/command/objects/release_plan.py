"""Compare the installed Helm releases with the target's, and name the releases and leftovers that go."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RELEASE

from ....controller import prune
from ....controller.charts import hooks, kept_data, leftovers, managed_releases, releases
from ....controller.charts.helm import Helm
from ....controller.charts.records import ReleaseRecords, is_gone, last_manual
from ....controller.charts.release_rollback import ReleaseRollback
from ....controller.charts.stored_release import StoredRelease, titles_of
from ....controller.inventory import title
from ....controller.objects.data_objects import DataObjects
from ....kube.client import Api

Renderer = Callable[[str], list[Json]]  # gets NAMESPACE/NAME
_EARLIER = ". It is removed earlier if Helm has to run"


def render(helm: Helm, files: Mapping[str, bytes], name: str) -> list[Json]:
    """Return a release's objects and hooks with the chart in a control plane's node files (path -> content)."""
    with tempfile.TemporaryDirectory(dir=helm.runtime) as folder:
        charts = Path(folder, "charts")
        charts.mkdir()
        for path, content in files.items():
            if path.startswith(f"{paths.CHARTS}/"):
                (charts / Path(path).name).write_bytes(content)
        release = releases.read(charts.parent, files[paths.INVENTORY])[name]
        return helm.render(release, is_upgrade=bool(StoredRelease(helm.api, name).objects))


def check_keys(api: Api, inventory: bytes, renderer: Renderer) -> None:
    """Raise UpdateError if a chart would replace the key to existing data. The controller checks that again."""
    for name in managed_releases.get(api).differing(releases.digests(inventory)):
        try:
            kept_data.check_keys(api, StoredRelease(api, name), renderer(name))
        except kept_data.KeyLossError as error:
            raise UpdateError(f"cannot update the {RELEASE}{name}: {error.problem}", error.remedy) from error
        except (AgentError, TimeoutError, FileNotFoundError):  # DefinitionPlan names a chart that cannot be rendered
            continue


class ReleasePlan:
    """The part of a plan that is about Helm releases. The constructor raises ApiError or OSError.

    Args:
        api: A client that may read all objects.
        inventory: The target's inventory.
        rollback: RollbackPlan.releases. None unless the plan is a rollback.

    Attributes:
        lines: The text for the operator, except the removals.
        removals: Title -> UID, and the end of the removal's line.
        upgraded: The releases that Helm upgrades.
    """

    def __init__(self, api: Api, inventory: bytes, rollback: Mapping[str, ReleaseRollback] | None) -> None:
        self.lines: list[str] = []
        self.removals: dict[str, tuple[str, str]] = {}
        self.upgraded: list[StoredRelease] = []
        self._api = api
        self._is_rollback = rollback is not None
        self._managed = managed_releases.get(api)
        wanted = releases.digests(inventory)
        for release in self._managed.releases:
            name = f"{RELEASE}{release}"
            if not (releases.has_helm(inventory) or self._is_rollback):
                self.lines.append(f"kept: {name}: the update has no Helm. Write `helmCharts: []` in the cluster file")
                continue
            try:
                if rollback and release in rollback:
                    self._add_rollback(name, rollback[release])
                elif release in wanted:
                    self._add_entry(name, StoredRelease(api, release), wanted[release])
                else:
                    self._add_uninstallation(name, StoredRelease(api, release))
            except (AgentError, TimeoutError) as error:
                self.lines.append(f"kept: {name}: {error}")

    @cached_property
    def _data(self) -> DataObjects:
        return DataObjects(self._api)

    def _add_entry(self, name: str, stored: StoredRelease, digest: str) -> None:
        revisions = ReleaseRecords(self._api, *stored.title.split("/")).trusted()
        if stored.title in self._managed.installed and is_gone(revisions):  # MissingPlan has the line
            return
        manual = last_manual(revisions)
        is_installed = not self._managed.differing({stored.title: digest})
        if self._is_rollback and not is_installed:
            self.lines.append(f"kept: {name}: it has no undo record, so it stays as it is")
        stays = is_installed or self._is_rollback or self._managed.yields_to(manual, stored.title, digest)
        if manual:
            revision = f"revision {manual['labels']['version']}, which an administrator has made"
            self.lines.append(f"{name}: this plan {'keeps' if stays else 'OVERWRITES'} {revision}")
        if stays:
            self._add_leftovers(stored, stored.untracked(), stored.used)
            return
        for hook in hooks.of_unfinished_run(self._api, stored.title):
            self.lines.append(f"{name}: the hook {hook.title} {hook.state}. An upgrade runs all hooks again")
        owners = ", ".join(kept_data.reasons(self._data, stored.hooks("upgrade")))
        detail = f". It recreates hooks, and MAY DELETE DATA: {owners}" if owners else ""
        self.lines.append(f"upgraded: {name}{detail}")
        self.upgraded.append(stored)
        self._add_leftovers(stored, stored.untracked(), stored.settled, ", unless the chart renders it")

    def _add_rollback(self, name: str, rollback: ReleaseRollback) -> None:
        stored = rollback.stored
        manual = last_manual(rollback.records.trusted())
        if manual and manual["labels"]["version"] != str(rollback.saved.content["version"]):
            revision = manual["labels"]["version"]
            self.lines.append(f"{name}: this plan OVERWRITES revision {revision}, which an administrator has made")
        for hook in hooks.of_unfinished_run(self._api, stored.title):
            self.lines.append(f"{name}: the hook {hook.title} {hook.state}")
        self._add_leftovers(stored, stored.untracked(), {*rollback.saved.titles, *rollback.added})
        self._add_leftovers(stored, stored.failed_hooks(), (), _EARLIER)
        self._add_leftovers(stored, stored.extensions, rollback.saved.titles, _EARLIER)

    def _add_uninstallation(self, name: str, stored: StoredRelease) -> None:
        names = ", ".join(map(title, stored.hooks("delete")))
        for object_name, reason in kept_data.kept(self._api, self._data, stored, "delete").items():
            self.lines.append(f"kept: {object_name}: {reason}")
        self.removals[name] = "", f". Its delete hooks run, and MAY DELETE DATA: {names}" if names else ""
        self._add_leftovers(stored, [*stored.deployed, *stored.untracked()], titles_of(stored.last))
        if self._is_rollback:
            self._add_leftovers(stored, stored.extensions, (), _EARLIER)

    def _add_leftovers(
        self, stored: StoredRelease, objects: Iterable[Json], used: Collection[str], condition: str = ""
    ) -> None:
        for name, entry in leftovers.find(self._api, stored, objects, used).items():
            if reason := self._data.reason_to_keep(name, {"uid": entry.uid} | prune.find(self._api, entry)):
                self.lines.append(f"kept: {name}: {reason}")
            else:
                self.removals[name] = entry.uid, f", a leftover of the {RELEASE}{stored.title}{condition}"
