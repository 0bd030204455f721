"""Run the operator's commands and the coordinator on one control plane, with etcd and the content store in memory."""

import hashlib
import io
import json
from collections.abc import Callable
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path
from typing import IO, Any
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.backup.hold_owner import Hold
from nodebake.agent.backup_store.bound_claims import Claim
from nodebake.agent.content.index import Entry
from nodebake.agent.host.files import write_atomic
from nodebake.agent.update.command import control
from nodebake.agent.update.command import main as command
from nodebake.agent.update.command.claims import save_data
from nodebake.builder.formats.archive import Blob
from nodebake.protocol import paths
from nodebake.protocol.types import Json
from nodebake.protocol.updates import update_round
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.facts import Facts
from nodebake.protocol.updates.rollout import MachineReport, Phase, RolloutState
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support.updates.coordinator import MACHINES, MANIFEST, Cluster, reconcile
from tests.support.updates.follower import VERSIONS
from tests.support.updates.generations import FIRST

OPTIONS = command.Options(dry_run=False, yes=True, batch_percent=25, timeout=90, canary_time=5)


class Site:
    """A cluster that was installed with the generation FIRST. The manifests have no signatures.

    Attributes:
        manifest: The template of all bundles.
        entries: Those of the content store.
        objects: The objects' part of each plan.
        backups: Replaces the module backups.py.
        save_build: Replaces node_files.save().
        readiness: Replaces the module readiness.py.
        facts: Generation number -> the facts in its node files.
        claims: The cluster's claims.
        describe_nodes: Replaces node_plan.describe().
        records: Generation number -> claim -> the undo record of its copy.
        held: Replaces the result of downtime.unfinished().
    """

    def __init__(self, cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
        self.cluster = cluster
        self.manifest = replace(MANIFEST, versions={**VERSIONS, "runc": "v1.5.2"})
        self.entries: dict[str, Entry] = {}
        self.objects = MagicMock(lines=[], announced={}, returning=[], repairs={}, revision=5, namespaces=set())
        self.backups = Mock()
        self.save_build = Mock()
        self.readiness = Mock(unstable=Mock(return_value=[]))
        self.facts: dict[int, Facts] = {}
        self.claims: list[Claim] = []
        self.describe_nodes = Mock(return_value=[])
        self.records: dict[int, dict[str, Json]] = {}
        self.held: dict[str, Hold] = {}
        self._patch = patch
        self._blobs: dict[str, bytes] = {}
        self._etcd: dict[str, str] = {}
        cluster.config_map = {}
        cluster.content.configure_mock(call=self._call, send=self._send, stored_blobs=lambda: set(self._blobs))
        cluster.content.waiting_for.return_value = cluster.content
        self._replace_services()
        self.write(paths.NODE_JSON, json.dumps({"node": "control-1", "role": "control-plane"}))
        self.write(paths.API_SERVERS, "control-1 192.0.2.1\n")
        self.write(paths.KEY_STATE, json.dumps(Keys()._asdict()))
        self.write(paths.VERSIONS, json.dumps(VERSIONS))
        self.write(paths.INSTALLED, "files")
        self.write(paths.GENERATION, FIRST.to_json())
        assert self.target.build.kubernetes  # recorded before the first API server starts
        command.unconfirmed_build(cluster.system)  # records the finished generation

    @property
    def target(self) -> ClusterTarget:
        """The target that the next command would find."""
        with control.connect(self.cluster.system) as config_map:
            return control.current_target(self.cluster.system, config_map)

    def write(self, path: str, text: str) -> None:
        write_atomic(self.cluster.system.path(path), text)

    def update(self, head: Head, **options: Any) -> None:
        """Run `nodebake update BUNDLE`, without waiting for the rollout."""
        node_files = Blob.of("node-files.age", head.to_json().encode()).part
        manifest = replace(self.manifest, lineage=head.lineage, included=[node_files])
        encoded = manifest.as_manifest().encode()
        digest = hashlib.sha256(encoded).hexdigest()
        bundle = Mock(manifest=manifest, signed_manifest=encoded, digest=digest, rounds=lambda: {digest: manifest})
        bundle.node_files.return_value = self._files(manifest.generation.number)
        self._patch.setattr("nodebake.agent.update.bundle.Bundle", Mock(return_value=bundle))
        assert command.start(self.cluster.system, Path("/dev/null"), self.cluster.content, replace(OPTIONS, **options))

    def run(self, function: Callable[..., bool], **options: Any) -> None:
        """Like update(), for a command without a bundle."""
        assert function(self.cluster.system, self.cluster.content, replace(OPTIONS, **options))

    def reach_applications(self, head: Head) -> None:
        """Update until objects may change, and pause there."""
        self.cluster.reports = dict.fromkeys(MACHINES, MachineReport(phase=Phase.DONE))
        self.update(head)
        reconcile(self.cluster, 2)
        assert self.cluster.rollout.deploys(self.target)
        control.pause(self.cluster.system)

    def finish(self, *updates: Head) -> None:
        """Finish these updates, or else the running rollout."""
        self.cluster.reports = dict.fromkeys(MACHINES, MachineReport(phase=Phase.DONE))
        for head in updates or [None]:
            if head:
                self.update(head)
            reconcile(self.cluster, 6)
            assert self.cluster.rollout.state == RolloutState.FINISHED, self.cluster.rollout.message
            assert self.target.is_finished

    def _files(self, generation: int) -> dict[str, bytes]:
        return {paths.FACTS: json.dumps(self.facts.get(generation, {})).encode()}

    def _replace_services(self) -> None:
        replacements = {
            "etcd.client.Etcd": Mock(return_value=Mock(call=self._call_etcd)),
            "install.generation_record._ask_control_planes": lambda system: [],
            "update.command.control.time": Mock(),
            "update.command.claims.data_rollback.masters": MagicMock(),
            "update.command.claims.data_rollback.Checkpoint": self._checkpoint,
            "update.command.main.masters": MagicMock(),
            "update.command.machine_list.read": lambda system: MANIFEST,
            "update.command.commit.backups": self.backups,
            "update.command.commit.readiness": self.readiness,
            "update.command.rollback_plan.readiness": self.readiness,
            "update.command.node_files.find": lambda system, content, build: self._files(build.number),
            "update.command.node_files.save": self.save_build,
            "update.command.node_plan.describe": self.describe_nodes,
            "update.command.objects.removal_plan.has_checkpoint": Mock(return_value=True),
            "update.command.preflight.check_cluster": lambda *_, **__: [],
            "update.command.objects.removal_plan.create": Mock(return_value=self.objects),
            "update.command.stored_bundles.verify_manifest": lambda system, blob: update_round.parse(blob),
            "update.command.claims.volume_plan.masters": MagicMock(),
            "update.command.claims.save_data.bound_claims.read": lambda api, has_target: self.claims,
            "update.command.claims.save_data.masters": MagicMock(),
            "update.command.claims.save_data.Checkpoint": self._checkpoint,
            "update.command.claims.save_data.stored_approvals": Mock(rollout=lambda api: self.cluster.rollout),
            "update.coordinator.data_saver.subprocess": Mock(Popen=self._save_data),
            "update.command.claims.volume_plan.Checkpoint": self._checkpoint,
            "update.coordinator.main.verify_manifest": lambda system, blob: update_round.parse(blob),
            "update.progress.follow": lambda system, rollout: rollout.is_running,
            "backup.downtime.unfinished": lambda api: self.held,
            "backup.namespace_restores.read": lambda api: {},
        }
        for name, replacement in replacements.items():
            self._patch.setattr(f"nodebake.agent.{name}", replacement)
        self._patch.setattr("os.fsync", Mock())

    def _save_data(self, command: list[str], stdout: IO[bytes], **_: object) -> Mock:
        with redirect_stdout(io.StringIO()) as output:
            exit_code = save_data.run(self.cluster.system, command[-1])
        stdout.write(output.getvalue().encode())
        return Mock(poll=lambda: exit_code)

    def _checkpoint(self, _: object, build: Build) -> Mock:
        records = self.records.setdefault(build.number, {})
        return Mock(
            read=lambda kind, reader: {title: reader.convert(content) for title, content in records.items()},
            save=lambda kind, title, content: records.setdefault(title, content),
            forget=lambda kind, title: records.pop(title, None),
            forget_all=lambda kind: records.clear(),
        )

    def _call_etcd(self, method: str, body: Any, **options: object) -> object:
        if method == "kv/range":
            entries = {"kvs": [{"value": self._etcd[body["key"]]}]} if body["key"] in self._etcd else {}
            return {"header": {"cluster_id": "1"}, **entries}
        put = body if method == "kv/put" else body["success"][0]["request_put"]
        self._etcd[put["key"]] = put["value"]
        return {"succeeded": True}

    def _call(self, method: str, path: str, body: Any = None) -> None:
        if path.startswith("/entries/"):
            self.entries[path.removeprefix("/entries/")] = Entry(0, body[0], dict.fromkeys(body, 1))

    def _send(self, method: str, path: str, body: bytes = b"") -> bytes:
        if method == "PUT":
            self._blobs[Path(path).name] = body
        return json.dumps(self.entries).encode() if path == "/entries" else self._blobs[Path(path).name]
