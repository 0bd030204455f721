"""Compare the live cluster with an update, and name what the update will remove. The operator confirms this list."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import cached_property, partial

from nodebake.protocol import consent, paths
from nodebake.protocol.daemons import API_PORT
from nodebake.protocol.errors import AgentError
from nodebake.protocol.target import ClusterTarget
from nodebake.protocol.types import Json

from ...controller import data_objects, object_record, prune, stored_consent
from ...controller.charts.helm import Helm
from ...controller.data_objects import DataObjects
from ...controller.inventory import DesiredState
from ...etcd.member import removal
from ...host.log import printable
from ...host.system import System
from ...install import cluster_head
from ...kube import masters
from ...kube.client import Api
from ...kube.client_certificates import kubernetes_ca
from ..machine import kept_objects
from .definition_plan import DefinitionPlan
from .object_changes import ObjectChanges
from .release_plan import ReleasePlan, Renderer, render


class RemovalPlan:
    """The part of an update's plan that is about removals. Methods raise ApiError or OSError.

    Args:
        api: A client that may read all objects.

    Attributes:
        lines: The text for the operator.
        announced: Title -> UID of the removals that the text announces.
        returning: Titles of the Secrets and permissions that a rollback brings back. They need their own confirmation.
        revision: etcd's revision before the comparison.
    """

    def __init__(self, api: Api) -> None:
        self.lines: list[str] = []
        self.announced: dict[str, str] = {}
        self.returning: list[str] = []
        self.revision = stored_consent.revision(api)
        self._api = api

    def add_members(self, members: Mapping[str, str], staying: Collection[str]) -> None:
        """Add the etcd members (IP address -> name) whose addresses the update does not have."""
        for address, name in members.items():
            if address not in staying:
                self._announce(f"{consent.MEMBER}{address}", detail=f" ({name})" if name else "")

    def add_releases(self, inventory: bytes, rollback: Renderer | None = None) -> None:
        """Add the releases that the target's inventory lacks or changes, and their leftovers. See ReleasePlan."""
        releases = ReleasePlan(self._api, inventory, rollback)
        for name, (uid, detail) in releases.removals.items():
            self._announce(name, uid, detail=detail)
        for line in releases.lines:
            self._add_line(line)
        self.returning += releases.returning

    def add_objects(self, objects: Iterable[Json]) -> None:
        """Add the applied objects that are not among the update's objects."""
        entries = object_record.get(self._api).entries
        for name in sorted(object_record.missing_from(objects, entries.keys() - self.announced.keys())):
            entry = entries[name]
            try:
                metadata = prune.find(self._api, entry)
                if not metadata:
                    continue
                reason = prune.reason_to_forget(self._api, name, entry, metadata)
            except (AgentError, TimeoutError) as error:
                reason = str(error)
            if reason := reason or self._data.reason_to_keep(name, metadata):
                self._keep(name, reason)
            else:
                self._announce(name, entry.uid)

    def add_changes(self, desired: DesiredState, target: ClusterTarget) -> None:
        """Add what the target's objects repair, overwrite, run or bring back."""
        changes = ObjectChanges(self._api, desired, target)
        self.returning += changes.returning
        for line in changes.lines:
            self._add_line(line)
        first = [name for name in self.announced if data_objects.api_group(name) in data_objects.EXTENSIONS]
        if first and target.is_rollback:
            self._add_line(f"removed first, so that they cannot block the rollback: {', '.join(first)}")
        for name, metadata in changes.immutable.items():
            if reason := self._data.reason_to_keep(name, metadata):
                self._keep(name, f"an immutable field cannot be rolled back, and {reason}")
            else:
                self.announced[f"{consent.RECREATED}{name}"] = metadata["uid"]
                self._add_line(f"deleted and created again, because an immutable field differs: {name}")

    def add_definitions(self, definitions: DefinitionPlan) -> None:
        """Add the fields and stored versions whose loss the operator has accepted."""
        self.lines += definitions.lines
        self.announced |= {f"{consent.LOSS}{loss.name}": loss.uid for loss in definitions.losses}

    @cached_property
    def _data(self) -> DataObjects:
        return DataObjects(self._api)

    def _announce(self, name: str, uid: str = "", *, detail: str = "") -> None:
        if len(self.announced) < consent.MAX_REMOVALS:
            self.announced[name] = uid
            self._add_line(f"removed at the end of the update: {name}{f' (UID {uid})' if uid else ''}{detail}")
        else:
            self._add_line(f"kept: {name}: too many removals. Afterwards, run: sudo nodebake update reapply")

    def _keep(self, name: str, reason: str) -> None:
        self._add_line(f"kept: {data_objects.describe_kept(name, reason)}")

    def _add_line(self, line: str) -> None:
        self.lines.append(printable(line, 2000))


def create(
    system: System,
    target: ClusterTarget,
    files: Mapping[str, bytes] | None,
    staying: Collection[str] | None,
    accepted_losses: Collection[str] = (),
) -> RemovalPlan:
    """Return all removals that are pending with an update, including those that earlier updates have left.

    Args:
        target: The proposed target.
        files: Path -> content of a control plane's node files with the target's objects, or None if no object changes.
        staying: The addresses of the update's etcd members, or None if no member leaves.
        accepted_losses: Names of the definitions that may lose fields or stored versions.

    Raises:
        AgentError: The API server or etcd has refused a request, or another definition would lose data.
        OSError: The API server does not answer.
    """
    with masters.connect(system) as api:
        plan = RemovalPlan(api)
        if staying is not None:
            plan.add_members(removal.members(cluster_head.ask_etcd(system)[0]), staying)
        if files is not None:
            desired = kept_objects.parse(files)
            program = system.path(f"{paths.PROGRAMS}/helm")
            runtime = system.path(paths.UPDATE_RUNTIME)
            helm = Helm(program, f"https://127.0.0.1:{API_PORT}", kubernetes_ca(system), runtime, api, lambda: None)
            renderer = partial(render, helm, files)
            plan.add_releases(files[paths.INVENTORY], renderer if target.is_rollback else None)
            plan.add_objects(desired.objects.values())
            plan.add_changes(desired, target)
            if not target.is_rollback:
                plan.add_definitions(DefinitionPlan(api, desired, target, renderer, accepted_losses))
    return plan
