"""Compare the installed Helm releases with those of an update or a rollback."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.consent import RELEASE
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ...controller import data_objects, prune
from ...controller.charts import hooks, kept_data, ledger, leftovers, releases
from ...controller.charts.helm import Helm
from ...controller.charts.records import ReleaseRecords, last_manual
from ...controller.charts.stored_release import HOOK, StoredRelease, annotations_of, titles_of
from ...controller.data_objects import DataObjects
from ...controller.inventory import title
from ...controller.server_side_apply import ServerSideApply
from ...kube.client import Api
from .object_changes import returns

Renderer = Callable[[StoredRelease], list[Json]]
_EARLIER = ". It is removed earlier if Helm has to run"


def render(helm: Helm, files: Mapping[str, bytes], stored: StoredRelease) -> list[Json]:
    """Return a release's objects and hooks with the chart in a control plane's node files (path -> content)."""
    with tempfile.TemporaryDirectory(dir=helm.runtime) as folder:
        charts = Path(folder, "charts")
        charts.mkdir()
        for path, content in files.items():
            if path.startswith(f"{paths.CHARTS}/"):
                (charts / Path(path).name).write_bytes(content)
        release = releases.read(charts.parent, files[paths.INVENTORY])[stored.title]
        return helm.render(release, is_upgrade=bool(stored.objects))


class ReleasePlan:
    """The part of a plan that is about Helm releases. The constructor raises ApiError or OSError.

    Args:
        api: A client that may read all objects.
        inventory: The target's inventory.
        rollback: Renders the target's charts. None unless the plan is a rollback.

    Attributes:
        lines: The text for the operator, except the removals.
        removals: Title -> UID, and the end of the removal's line.
        returning: Titles of the Secrets and permissions that a rollback brings back.
    """

    def __init__(self, api: Api, inventory: bytes, rollback: Renderer | None) -> None:
        self.lines: list[str] = []
        self.removals: dict[str, tuple[str, str]] = {}
        self.returning: list[str] = []
        self._api = api
        self._rollback = rollback
        self._ledger = ledger.get(api)
        wanted = releases.digests(inventory)
        for release in {**self._ledger.releases, **(wanted if rollback else {})}:
            name = f"{RELEASE}{release}"
            if not (releases.has_helm(inventory) or rollback):
                self.lines.append(f"kept: {name}: the update has no Helm. Write `helmCharts: []` in the cluster file")
                continue
            try:
                stored = StoredRelease(api, release)
                if release in wanted:
                    self._add_entry(name, stored, wanted[release])
                else:
                    self._add_uninstallation(name, stored)
            except (AgentError, TimeoutError, FileNotFoundError) as error:  # this machine may have no Helm
                if rollback and release in self._ledger.differing(wanted):
                    self.returning.append(name)
                    self.lines.append(f"WARNING: the {name} may run hooks and restore Secrets or permissions: {error}")
                else:
                    self.lines.append(f"kept: {name}: {error}")

    @cached_property
    def _data(self) -> DataObjects:
        return DataObjects(self._api)

    def _add_entry(self, name: str, stored: StoredRelease, digest: str) -> None:
        manual = last_manual(ReleaseRecords(self._api, *stored.title.split("/")).trusted())
        is_installed = not self._ledger.differing({stored.title: digest})
        stays = is_installed or self._ledger.yields_to(manual, stored.title, digest)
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
        verb = "rolled back" if self._rollback else "upgraded"
        self.lines.append(f"{verb}: {name}. Helm deletes what the chart no longer renders, except data{detail}")
        self._add_leftovers(stored, stored.untracked(), stored.settled, ", unless the chart renders it")
        if self._rollback:
            self._add_leftovers(stored, stored.failed_hooks(), (), _EARLIER)
            rendered = self._rollback(stored)
            self._add_leftovers(stored, stored.extensions, titles_of(rendered), _EARLIER)
            self._add_effects(name, rendered, "upgrade" if stored.objects else "install")

    def _add_effects(self, name: str, rendered: Iterable[Json], operation: str) -> None:
        """Add the hooks and Jobs that a rollback runs, and the Secrets and permissions that return."""
        client = ServerSideApply(self._api)
        for item in rendered:
            events = str(annotations_of(item).get(HOOK, "")).lower()
            if events and operation not in events:
                continue
            if events or (item["kind"] == "Job" and not client.find(item)):
                self.lines.append(f"runs again: {title(item)}, a {'hook' if events else 'Job'} of the {name}")
            if returns(self._api, title(item), item):
                self.returning.append(title(item))
                self.lines.append(f"BROUGHT BACK: {title(item)}, by the {name}")

    def _add_uninstallation(self, name: str, stored: StoredRelease) -> None:
        names = ", ".join(map(title, stored.hooks("delete")))
        for object_name, reason in kept_data.reasons(self._data, stored.objects.values()).items():
            self.lines.append(f"kept: {data_objects.describe_kept(object_name, reason)}")
        self.removals[name] = "", f". Its delete hooks run, and MAY DELETE DATA: {names}" if names else ""
        self._add_leftovers(stored, [*stored.deployed, *stored.untracked()], titles_of(stored.last))
        if self._rollback:
            self._add_leftovers(stored, stored.extensions, (), _EARLIER)

    def _add_leftovers(
        self, stored: StoredRelease, objects: Iterable[Json], used: Collection[str], condition: str = ""
    ) -> None:
        for name, entry in leftovers.find(self._api, stored, objects, used).items():
            if reason := self._data.reason_to_keep(name, {"uid": entry.uid} | prune.find(self._api, entry)):
                self.lines.append(f"kept: {data_objects.describe_kept(name, reason)}")
            else:
                self.removals[name] = entry.uid, f", a leftover of the {RELEASE}{stored.title}{condition}"
