"""Run each of the four kinds of restores on one application, with the API server, the node and the target in memory."""

import io
import json
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from unittest.mock import MagicMock, Mock

from nodebake.agent.backup_store import target_status
from nodebake.agent.backup_store.catalog import Catalog
from nodebake.agent.backup_store.index import Index, RestorePoint
from nodebake.agent.backup_store.objects import Objects
from nodebake.agent.backup_store.repository import Copy, Repository
from nodebake.agent.cli import restore_claim
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.restore import site, site_claims
from nodebake.agent.restore.application import main, plan
from nodebake.agent.restore.progress import Progress
from nodebake.agent.update.command.claims import data_rollback
from nodebake.agent.update.command.claims.earlier_data import EarlierData
from nodebake.agent.volumes import calls
from nodebake.agent.volumes.set_aside_list import Listing
from nodebake.protocol import paths
from nodebake.protocol.backups.claims import Kind
from nodebake.protocol.errors import AgentError
from tests.support.kubernetes.memory_api import MemoryApi

KINDS = ("claim", "namespace", "site", "rollback")
NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)
MB = 10**6
_SHOP = "/api/v1/namespaces/shop"


class Site:
    """The namespace shop has claims on one disk of worker-1, each with a running pod and a copy of 100 MB.

    Attributes:
        found: The attached backup disk.
        usable_bytes: The free space on the node.
        disk: State.disk for all volumes.
        rollout: The stored rollout, or None.
        held: The volumes that the node holds.
        filled: The claim of each volume that has got a copy -> whether its pod was still running then.
        surviving: The volumes whose data outlives the site.
    """

    def __init__(self, folder, monkeypatch, names=("db",)):
        self.api = MemoryApi()
        self.system = System(folder)
        self.found = Catalog(target="attached")
        self.usable_bytes = 1000 * MB
        self.disk = 1
        self.rollout = None
        self.held = set()
        self.filled = {}
        self.surviving = set()
        self._names = names
        self._is_lost = False
        self._monkeypatch = monkeypatch
        write_atomic(self.system.path(paths.BACKUP_TARGET), "{}")
        ready = {"conditions": [{"type": "Ready", "status": "True"}]}
        self.api.objects["/api/v1/nodes/worker-1"] = {"metadata": {"name": "worker-1"}, "status": ready}
        for name in names:
            self._create(name)
        self._replace_services()
        self.answer("")

    @property
    def is_untouched(self):
        """True if all pods run, and no volume is held or filled."""
        return len(list(self.api.items(f"{_SHOP}/pods"))) == len(self._names) and not self.held and not self.filled

    def answer(self, text):
        self._monkeypatch.setattr("sys.stdin", io.StringIO(text))

    def retire_key(self):
        self.found.copies = [
            replace(copy, repository=replace(copy.repository, is_retired=True)) for copy in self.found.copies
        ]

    def mark(self, instant):
        index = self._contents.index
        self._contents.index = replace(index, moments=[replace(index.moments[0], instant=instant)])
        self.found.instants = {1: instant}

    def use_other_disk(self, time):
        self.api.objects[target_status.PATH] = {
            "data": {"targets": json.dumps({"other": time.timestamp(), "attached": 0})}
        }

    def restore(self, kind):
        """Run a restore with --yes. Raise AgentError unless all its claims are back."""
        getattr(self, f"_restore_{kind}")()

    def _restore_claim(self):
        restore_claim.restore("shop/db", "", "", None, empty=False, dry_run=False, yes=True)

    def _restore_namespace(self):
        main.restore(self.system, plan.Options("shop", yes=True))

    def _restore_site(self):
        self._is_lost = True
        for outcome in site._restore_claims(
            self.system,
            self.api,
            self.found,
            Progress.load(self.system) or Progress("backup"),
            site.Options("", "", (), False, True),
        ):
            if outcome.fate != site_claims.Fate.RESTORED:
                raise AgentError(outcome.describe())

    def _restore_rollback(self):
        """The clones are gone."""
        records = {f"shop/{name}": EarlierData("noon", name, time=NOON.timestamp()) for name in self._names}
        self._monkeypatch.setattr(data_rollback.earlier_data, "read", lambda _: records)
        scope = data_rollback.Scope({"shop"}, ())
        rollback = data_rollback.DataRollback(self.system, Mock(sequence=0), Mock(keeps_objects=False), scope)
        list(rollback.describe(with_data=True))
        rollback.confirm()
        rollback.carry_out()

    def _create(self, name):
        on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["worker-1"]}]}
        metadata = {"name": name, "namespace": "shop", "uid": name, "creationTimestamp": "2020-01-01T00:00:00Z"}
        self.api.objects[f"/api/v1/persistentvolumes/{name}"] = {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name},
            "spec": {
                "claimRef": metadata,
                "local": {"path": f"/srv/{name}"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
            },
            "status": {"phase": "Bound"},
        }
        self.api.objects[f"{_SHOP}/persistentvolumeclaims/{name}"] = {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": metadata,
            "spec": {"volumeName": name},
            "status": {"phase": "Bound"},
        }
        owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": name, "controller": True}
        self.api.objects[f"{_SHOP}/pods/{name}"] = {
            "metadata": metadata | {"uid": f"pod-{name}", "ownerReferences": [owner]},
            "spec": {"containers": [], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]},
            "status": {"phase": "Running"},
        }
        repository = Repository(Mock(), f"claims-key/{name}", "")
        facts = (NOON, 100 * MB, Kind.IDLE_FILES, "", False, None, name, "worker-1", repository)
        self.found.copies.append(Copy(name, f"shop/{name}", *facts, run=1))

    def _call_node(self, _api, _node_name, call, *_):
        match call:
            case calls.Inspect(volume):
                is_lost = (
                    self._is_lost and volume.name not in self.surviving and f"shop/{volume.name}" not in self.filled
                )
                return calls.State(is_lost, "", False, [], self.usable_bytes, [], self.disk)
            case calls.Hold(volume):
                self.held.add(volume.name)
            case calls.Release(volume):
                self.held.remove(volume.name)
            case calls.ListSetAside():
                return Listing()
            case calls.FindClones():
                return {}
        return calls.Done()

    def _deliver(self, _api, volume, source, _label):
        assert volume.name in self.held, "a new pod could mount the volume"
        self.filled[source.name] = f"{_SHOP}/pods/{volume.name}" in self.api.objects
        self.usable_bytes -= source.size
        return calls.Replaced()

    def _replace_services(self):
        saved = Objects([item for item in self.api.objects.values() if "kind" in item])
        point = RestorePoint(1, "shop", NOON.timestamp(), objects="saved", is_whole=True)
        self._contents = contents = Mock(index=Index("attached", 0, 1, [point]), problems=[], unknown_keys=[])
        changes = MagicMock(obstacles=[], changed={}, removed=[], doubtful=[], items=[], created=[])
        replacements = {
            "nodebake.agent.cli.restore_claim.System": lambda: self.system,
            "nodebake.agent.controller.charts.hooks.repeated": lambda _: [],
            "nodebake.agent.controller.stored_approvals.rollout": lambda _: self.rollout,
            "nodebake.agent.etcd.backup_target.attached": lambda _: nullcontext(),
            "nodebake.agent.kube.masters.connect": lambda *_: nullcontext(self.api),
            "nodebake.agent.cli.restore_claim.after_restore": Mock(),
            "nodebake.agent.restore.application.main.Contents": lambda _: contents,
            "nodebake.agent.restore.application.main._back_up": Mock(),
            "nodebake.agent.restore.application.plan.Changes": Mock(return_value=changes),
            "nodebake.agent.restore.application.work.Work.finish": Mock(),
            "nodebake.agent.restore.application.writer.put": Mock(),
            "nodebake.agent.update.command.claims.data_rollback.Checkpoint": Mock(),
            "nodebake.agent.backup_store.catalog.listed_copies": lambda *_: self.found.copies,
            "nodebake.agent.backup_store.catalog.opened": lambda _: nullcontext(self.found),
            "nodebake.agent.backup.copy_to_node.deliver": self._deliver,
            "nodebake.agent.backup.node_client.call": self._call_node,
            "nodebake.agent.backup_store.objects.load": lambda *_: saved,
        }
        for name, replacement in replacements.items():
            self._monkeypatch.setattr(name, replacement)
