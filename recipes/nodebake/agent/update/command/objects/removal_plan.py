"""Compare the live cluster with an update, and name what the update will remove. The operator confirms this list."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import cache, cached_property, partial

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.machine.daemons import API_PORT
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json
from nodebake.protocol.updates import approvals
from nodebake.protocol.updates.target import Build, ClusterTarget

from ....controller import object_rollback, prune, stored_approvals
from ....controller.charts import managed_releases, releases
from ....controller.charts.helm import Helm
from ....controller.charts.state import Missing
from ....controller.charts.stored_release import StoredRelease
from ....controller.inventory import read_artifact
from ....controller.objects import data_objects, object_record
from ....controller.objects.checkpoint import Checkpoint, Kind
from ....controller.objects.data_objects import DataObjects
from ....etcd.member import removal
from ....host.log import printable
from ....host.system import System
from ....install import generation_record
from ....kube import masters
from ....kube.client import Api
from ....kube.client_certificates import kubernetes_ca
from .. import node_files
from ..claims import volume_obstacles
from . import changed_namespaces, chart_plan, dropped_objects, object_changes, release_plan, saved_data
from .definition_plan import DefinitionPlan
from .missing_plan import MissingPlan, forget
from .release_plan import ReleasePlan, Renderer
from .rollback_plan import RollbackPlan


class RemovalPlan:
    """The part of an update's plan that is about removals. Methods raise ApiError or OSError.

    Args:
        api: A client that may read all objects.

    Attributes:
        lines: The text for the operator.
        announced: Title -> UID of the removals that the text announces.
        returning: Titles of the Secrets and permissions that a rollback brings back. They are a risk of the plan.
        repairs: Title -> object, for the repairs of a rollback. See save_repairs().
        revision: etcd's revision before the comparison.
        namespaces: The namespaces in which the update, or the update that a rollback undoes, may change data.
        reinstalled: The applications that are gone, and that the plan installs from scratch.
    """

    def __init__(self, api: Api) -> None:
        self.lines: list[str] = []
        self.announced: dict[str, str] = {}
        self.returning: list[str] = []
        self.repairs: dict[str, Json] = {}
        self.revision = stored_approvals.revision(api)
        self.namespaces: set[str] = set()
        self.reinstalled: list[Missing] = []
        self._api = api
        self._upgraded: list[StoredRelease] = []

    def add_members(self, members: Mapping[str, str], staying: Collection[str]) -> None:
        """Add the etcd members (IP address -> name) whose addresses the update does not have."""
        for address, name in members.items():
            if address not in staying:
                self._announce(f"{approvals.MEMBER}{address}", detail=f" ({name})" if name else "")

    def add_releases(self, inventory: bytes, rollback: RollbackPlan | None = None) -> None:
        """Add the releases that the target's inventory lacks or changes, and their leftovers. See ReleasePlan."""
        plan = ReleasePlan(self._api, inventory, rollback.releases if rollback else None)
        for name, (uid, detail) in plan.removals.items():
            self._announce(name, uid, detail=detail)
        self.add_lines(plan.lines)
        self._upgraded = plan.upgraded

    def add_dropped_objects(self, renderer: Renderer, wanted: Collection[str]) -> None:
        """Add the objects that Helm deletes in an upgrade, after add_releases(). See dropped_objects.describe()."""
        for release in self._upgraded:
            self.add_lines(dropped_objects.describe(self._api, self._data, release, renderer, wanted))

    def add_charts(self, files: Mapping[str, bytes], renderer: Renderer, reinstalled: Iterable[Missing]) -> None:
        """Add the chart and the hooks of each release for which Helm runs, after add_releases()."""
        known = managed_releases.get(self._api).releases
        changing = {release.title for release in self._upgraded} | {item.title for item in reinstalled if item.name}
        for name, archive in releases.archives(files).items():
            if name in changing or name not in known:
                self.add_lines(chart_plan.describe(self._api, name, archive, renderer))

    def add_objects(self, objects: Iterable[Json]) -> None:
        """Add the applied objects that are not among the update's objects."""
        entries = object_record.get(self._api).entries
        self._add_removals(entries, object_record.missing_from(objects, entries))

    def _add_removals(self, entries: Mapping[str, object_record.AppliedObject], titles: Iterable[str]) -> None:
        for name in sorted(set(titles) - self.announced.keys()):
            entry = entries[name]
            try:
                metadata = prune.find(self._api, entry)
                if not metadata:
                    continue
                reason = prune.reason_to_forget(self._api, name, entry, metadata)
            except (AgentError, TimeoutError) as error:
                reason = str(error)
            if reason := reason or self._data.reason_to_keep(name, metadata):
                self._add_line(f"kept: {name}: {reason}")
            else:
                self._announce(name, entry.uid)

    def add_rollback(self, build: Build) -> None:
        """Add the dry run of a rollback, and the objects and releases that it removes. Raise like RollbackPlan."""
        checkpoint = Checkpoint(self._api, build)
        base = checkpoint.base()
        if base is None:
            raise UpdateError(f"cannot start the rollback: the undo records of generation {build.number} are gone")
        rollback = RollbackPlan(checkpoint, self.repairs)
        self.add_lines(rollback.lines)
        self.announced |= rollback.recreated
        self.returning += rollback.returning
        self.add_releases(base.inventory.document, rollback)
        record = object_rollback.record_after(object_record.get(self._api), base, rollback.objects)
        used = {name for release in rollback.releases.values() for name in release.saved.titles}
        self._add_removals(record.entries, set(record.removed) - used)
        rolled_back = [f"{approvals.RELEASE}{title}" for title in rollback.releases]
        self.namespaces = changed_namespaces.of(self._api, [*rollback.objects, *rolled_back, *self.announced])
        if first := [name for name in self.announced if data_objects.api_group(name) in data_objects.EXTENSIONS]:
            self._add_line(f"removed first, so that they cannot block the rollback: {', '.join(first)}")

    def add_lines(self, lines: Iterable[str]) -> None:
        """Add text for the operator."""
        for line in lines:
            self._add_line(line)

    def add_definitions(self, definitions: DefinitionPlan) -> None:
        """Add the fields and stored versions whose loss the operator has accepted."""
        self.lines += definitions.lines
        self.announced |= {f"{approvals.LOSS}{loss.name}": loss.uid for loss in definitions.losses}

    def add_missing(self, missing: MissingPlan) -> None:
        """Add the applications that are gone."""
        self.add_lines(missing.lines)
        self.reinstalled = missing.reinstalled
        self.namespaces |= {item.namespace for item in missing.reinstalled}

    def record_reinstallations(self, system: System) -> None:
        """Let the controller install the applications in `reinstalled`. Call this after the confirmation."""
        if self.reinstalled:
            with masters.connect(system) as api:
                forget(api, self.reinstalled)

    @cached_property
    def _data(self) -> DataObjects:
        return DataObjects(self._api)

    def _announce(self, name: str, uid: str = "", *, detail: str = "") -> None:
        if len(self.announced) < approvals.MAX_REMOVALS:
            self.announced[name] = uid
            self._add_line(f"removed at the end of the update: {name}{f' (UID {uid})' if uid else ''}{detail}")
        else:
            self._add_line(f"kept: {name}: too many removals. Afterwards, run: sudo nodebake update reapply")

    def _add_line(self, line: str) -> None:
        self.lines.append(printable(line, 2000))


def has_checkpoint(system: System, build: Build) -> bool:
    """Return whether the cluster's objects and releases can return to a build. Raise ApiError or OSError."""
    with masters.connect(system) as api:
        try:
            managed_releases.get(api)
            return Checkpoint(api, build).base() is not None
        except UnreadableRecord as error:  # the machines can still go back
            print(f"WARNING: objects and Helm releases stay as they are: {error}. Then repeat the rollback")
            return False


def save_repairs(system: System, build: Build, repairs: Mapping[str, Json]) -> None:
    """Turn the repairs of a confirmed rollback into undo records, because the controller lacks the build's files."""
    with masters.connect(system) as api:
        checkpoint = Checkpoint(api, build)
        for name, item in repairs.items():
            checkpoint.forget(Kind.OBJECT, name)
            checkpoint.save(Kind.OBJECT, name, item)


def create(
    system: System,
    target: ClusterTarget,
    files: Mapping[str, bytes] | None,
    staying: Collection[str] | None,
    reinstalled: Collection[str] = (),
    accepted_losses: Collection[str] = (),
) -> RemovalPlan:
    """Return all removals that are pending with an update, including those that earlier updates have left.

    Args:
        target: The proposed target.
        files: Path -> content of a control plane's node files with the target's objects, or None.
        staying: The addresses of the update's etcd members, or None if no member leaves.
        reinstalled: The namespaces whose missing applications may be installed from scratch.
        accepted_losses: Names of the definitions that may lose fields or stored versions.

    Raises:
        AgentError: The API server or etcd has refused a request, data would be lost, or a rollback cannot work.
        OSError: The API server does not answer.
    """
    with masters.connect(system) as api:
        plan = RemovalPlan(api)
        missing = MissingPlan(api, partial(saved_data.find, system, api), reinstalled)
        if staying is not None:
            plan.add_members(removal.members(generation_record.ask_etcd(system).member), staying)
        if target.is_rollback and not target.keeps_objects:
            checkpoint = Checkpoint(api, target.build)
            if earlier := node_files.objects(files) if files else node_files.saved_objects(checkpoint):
                local = read_artifact(system.path(paths.INVENTORY).parent)
                plan.repairs = object_changes.repairs(api, earlier, local, checkpoint.read(Kind.OBJECT))
            missing.add_rollback(checkpoint)
            plan.add_rollback(target.build)
        elif files is not None and not target.is_rollback:
            desired = node_files.objects(files)
            program = system.path(f"{paths.PROGRAMS}/helm")
            runtime = system.path(paths.UPDATE_RUNTIME)
            helm = Helm(program, f"https://127.0.0.1:{API_PORT}", kubernetes_ca(system), runtime, api, lambda: None)
            renderer = cache(partial(release_plan.render, helm, files))
            missing.add_update(desired, target)
            plan.add_releases(files[paths.INVENTORY])
            plan.add_charts(files, renderer, missing.reinstalled)
            plan.add_dropped_objects(renderer, desired.objects)
            plan.add_objects(desired.objects.values())
            plan.add_lines(object_changes.describe(api, desired, target))
            plan.add_definitions(DefinitionPlan(api, desired, target, renderer, accepted_losses))
            release_plan.check_keys(api, files[paths.INVENTORY], renderer)
            plan.namespaces = changed_namespaces.find(api, desired, target, renderer, plan.announced)
        missing.check_decisions()
        plan.add_missing(missing)
        plan.add_lines(volume_obstacles.warnings(api))
    return plan
