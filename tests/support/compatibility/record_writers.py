"""Write each record that machines store or exchange, for record_readers.py.

The values come from the records' types, so a new field or a new member of an enum is written too.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

from nodebake.agent.backup import hold_owner, machine_restores, namespace_restores
from nodebake.agent.backup_store import bound_claims, index, objects, proofs, sealed, series, target_status
from nodebake.agent.backup_store.target_status import TargetStatus
from nodebake.agent.content import index as content_index
from nodebake.agent.controller import inventory, inventory_configmap
from nodebake.agent.controller.apply.apply_report import ApplyReport
from nodebake.agent.controller.charts import managed_releases, release_rollback
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.checkpoint import Checkpoint, Kind, _SavedBase
from nodebake.agent.etcd import backups, database, uploads
from nodebake.agent.etcd.member import data, heal
from nodebake.agent.etcd.member.recovery import Candidate
from nodebake.agent.etcd.member.state import MemberRecord, MemberState
from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.install import changes, generation_record
from nodebake.agent.install.logins import removed_logins
from nodebake.agent.install.networking import site_address
from nodebake.agent.restore import interim
from nodebake.agent.restore.bundles import Index
from nodebake.agent.restore.progress import Progress
from nodebake.agent.status.cluster_objects import Release
from nodebake.agent.update.command import node_files
from nodebake.agent.update.command.claims import data_rollback
from nodebake.agent.update.command.claims.earlier_data import EarlierData
from nodebake.agent.update.machine import activation
from nodebake.agent.volume_service import set_aside_expiry
from nodebake.agent.volumes import set_aside_list, space_report, swap
from nodebake.agent.volumes.directory import Directory
from nodebake.agent.volumes.set_aside import Entry
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.artifacts.installer_settings import Settings
from nodebake.protocol.artifacts.manifest import Part
from nodebake.protocol.backups.findings import Findings
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.images.image_catalog import Catalog
from nodebake.protocol.machine.choices import Choices
from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.receipt import Receipt
from nodebake.protocol.updates.rollout import MachineReport, Rollout
from nodebake.protocol.updates.target import Position
from nodebake.protocol.updates.update_round import UpdateRound
from tests.support.compatibility.record_readers import (
    BACKUP,
    BOUND_AT,
    BUILD,
    CLAIM,
    DIRECTORY,
    NODE,
    RESULT_FILE,
    VOLUME,
    Api,
)
from tests.support.compatibility.record_values import example


class Writer:
    """Fills the directory of a control plane.

    Attributes:
        written: Name in record_readers.read_all() -> the value that a reader has to return, where that is simple.
    """

    def __init__(self, root: Path, seed: int) -> None:
        self.written: dict[str, Any] = {}
        self._system = System(root)
        self._api = Api(root)
        self._seed = seed

    def write_all(self, files: Sequence[File]) -> None:
        """`files` are the node files of a real build."""
        for file in files:
            if file.data is not None:
                self._system.path(file.path).parent.mkdir(parents=True, exist_ok=True)
                self._system.path(file.path).write_bytes(file.data)
        with patch("os.fsync"):
            self._generations()
            self._state()
            self._reports()
            self._messages()
            self._etcd()
            self._config_maps()
            self._undo_records()
            self._backup()
            self._hold()
            self._nodes()

    def _new(self, kind: Any, name: str = "", /, **fixed: Any) -> Any:
        value = example(kind, self._seed)
        if fixed:
            value = value._replace(**fixed) if isinstance(value, tuple) else replace(value, **fixed)
        if name:
            self.written[name] = value
        return value

    def _write(self, path: str, content: Any) -> None:
        write_atomic(self._system.path(path), content if isinstance(content, str | bytes) else json.dumps(content))

    def _generations(self) -> None:
        head = generations.of_node_files(self._system)
        self._write(paths.GENERATION_RECORD, self._new(GenerationRecord, "cluster record").to_json())
        self._write(paths.HIGHEST_GENERATION, self._new(Head, "highest generation").to_json())
        self._write(paths.FINISHED_GENERATION, self._new(Head, "finished generation").to_json())
        self._write(
            paths.CREDENTIALS_SOURCE, head.lineage.document() | {"digest": self._new(str, "credentials source")}
        )

    def _state(self) -> None:
        system = self._system
        activation._store(system, self._new(activation.Activation, "activation"))
        changes.remember(system, Impact(["kubelet.service"], ["etcd.service"]))
        self._write(paths.ORIGINAL_SYSCTLS, self._new(dict[str, str], "original sysctls"))
        removed_logins._add(system, self._new(set[str], "removed logins"), self._seed)
        choices = self._new(Choices, "choices", interfaces={})
        for path, content in choices.files().items():
            self._write(path, content)
        site_address.store(system, choices.site)
        content_index.Index(system.root).write(self._new(dict[str, content_index.Entry], "content index"))
        self._new(Progress, "site restore").store(system)
        interim.remember(system, self._new(dict[str, str], "volumes of the empty cluster"))
        self._write(paths.UPLOAD_RESULT, asdict(self._new(uploads._Result, "upload result")))
        contents, installation = self.written["backup description"] = [self._new(database.Contents), self._new(str)]
        backups._write_description(system.path(BACKUP), contents, installation)

    def _reports(self) -> None:
        failure = {"code": ExitCode.DISK_ERROR, "problem": "problem", "remedy": "remedy"}
        self._write(RESULT_FILE, {"impact": self._new(Impact, "impact")._asdict(), **failure})
        self._write(paths.POSITION, [self._new(Position), "reason"])
        self._write(paths.LAST_ROLLOUT, self._new(Rollout).document())
        digest = inventory.parse(self._system.read(paths.INVENTORY)).digest
        report = self._new(ApplyReport, artifact=digest, deployed="build")
        self._write(paths.CONTROLLER_STATUS, asdict(report))
        charts = {"deployed": "build", "warnings": ["warning"], "releases": [asdict(self._new(Release))]}
        self._write(paths.CHARTS_STATUS, charts)

    def _messages(self) -> None:
        self._write("rollout", self._new(Rollout, "rollout").document())
        self._write("report", asdict(self._new(MachineReport, "report")))
        self._write("head", self._new(Head, "head").to_json())
        manifest = self._new(UpdateRound, "round", included=(Part("files", "a" * 64, 1),)).as_manifest()
        self._write("round", manifest.signed(b"", lambda _: b"signature"))
        self._write("catalog", self._new(Catalog, "catalog").encode())
        self._write("installer", self._new(Settings, "installer settings").to_json())
        self._write("site index", self._new(Index, "site index").to_json())
        self._write("receipt", self._new(Receipt, "receipt").to_json())

    def _etcd(self) -> None:
        member = Mock()
        generation_record._swap(Mock(member=member), self._new(GenerationRecord, "record in etcd"))
        self._write("etcd record", member.call.call_args.args[1]["success"][0]["request_put"]["value"])
        with patch("nodebake.protocol.versions.installed", lambda: {"kubernetes": "v1.37.1"}):
            heal._describe_cluster(member, Mock(cluster="cluster"))
        self._write("about", member.put.call_args.args[1])
        self.written["about"] = ["cluster", "v1.37.1"]
        data._write_record(self._system.path("member"), self._new(MemberRecord, "member record"))
        lineage = self._new(Head).lineage.to_json()
        state = self._new(MemberState, "member state", lineage=lineage, cluster_lineage=lineage)
        self._write("member state", json.dumps(state, default=asdict))
        self._write("candidates", json.dumps(self._new(list[Candidate], "candidates"), default=asdict))

    def _config_maps(self) -> None:
        api = self._api
        entries = example(dict[str, object_record.AppliedObject], 2 * self._seed)
        record = self._new(object_record.ObjectRecord, "object record", entries=entries, removed=[min(entries)])
        object_record.modify(api, lambda _: record)
        outcomes = self._new(dict[str, managed_releases.Outcome])
        attempts = dict.fromkeys(outcomes, self._new(managed_releases.Attempt))
        hooks = dict.fromkeys(outcomes, self._new(managed_releases.HookRun))
        helm = self._new(
            managed_releases.ManagedReleases, releases=outcomes, attempts=attempts, hooks=hooks, version=None
        )
        self.written["ledger"] = managed_releases.put(api, helm)
        listed = inventory.parse(self._system.read(paths.INVENTORY))
        deployed = inventory.parse(listed.document + b" ")
        stored = inventory_configmap.InventoryRecord(listed, True, self._new(dict[str, str]), "1", deployed, self._seed)
        inventory_configmap.put(api, stored)
        self.written["inventory record"] = stored
        target_status.update(api, **asdict(self._new(TargetStatus, "repository")))
        claim = Mock(manifest=CLAIM, volume={"metadata": {"name": Path(VOLUME).name}})
        bound_claims.record_result(api, claim, self._new(bound_claims.Result, "result of a copy"))

    def _undo_records(self) -> None:
        checkpoint = Checkpoint(self._api, BUILD)
        checkpoint.save(Kind.BASE, "", self._new(_SavedBase, inventory=self._system.text(paths.INVENTORY))._asdict())
        checkpoint.save(Kind.BUILD, "", self._new(node_files._SavedBuild)._asdict())
        checkpoint.save(Kind.COPY, "a/copied", self._new(EarlierData).document())
        checkpoint.save(Kind.COPY, "a/not-copied", EarlierData("NOT COPIED").document())
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "password"}}
        checkpoint.save(Kind.RELEASE, "a/b", self._new(release_rollback._SavedRelease, objects=[secret])._asdict())

    def _backup(self) -> None:
        target = Mock(system=self._system, find=lambda *_: [])
        target.upload = lambda file, _: self._write("target index", file.read_bytes())
        with patch.object(sealed, "seal", lambda *arguments: arguments[-1]):
            index.Contents(target, Mock()).change(lambda _: self._new(index.Index, "target index"))
        self._write(
            "states of objects", json.dumps(self._new(dict[str, objects.State], "states of objects"), default=vars)
        )
        progress = self._new(namespace_restores.Progress)
        namespace_restores.write(self._api, "a", progress)
        self.written["namespace restores"] = {"a": progress}
        machine = self._new(machine_restores.Progress, boot_id="b")
        machine_restores.write(self._api, "a", machine)
        self.written["machine restores"] = {"a": machine}
        series.record(self._api, CLAIM | {"spec": {"volumeName": Path(VOLUME).name}}, self._new(str, "series"))

    def _hold(self) -> None:
        """If a rollback returns the machines before the objects, the previous release has to end this hold."""
        hold = hold_owner.Hold(hold_owner.Owner.ROLLBACK, data_rollback._COMMAND)
        hold_owner.write(self._api, {"metadata": {"name": Path(VOLUME).name}}, hold)
        self.written["held by a rollback"] = {"a/b"}
        directory = Directory(self._system, DIRECTORY)
        directory.content.mkdir(parents=True)
        swap.record_whole(directory, BOUND_AT, self._new(str, "held data"))

    def _nodes(self) -> None:
        entry = self._new(Entry, name="deleted-20270101T000000Z-0123abcd")
        published = self._new(set_aside_list.Listing, "set-aside data", entries=[entry])
        annotations = {set_aside_list.ANNOTATION: json.dumps(asdict(published))}
        usage = self._new(space_report.Usage, claim="a/b")
        report = self._new(space_report.Report, "full claims", nearly_full=[usage], unlimited=["a/c"])
        annotations[space_report.ANNOTATION] = json.dumps(asdict(report))
        self._api.call("PATCH", NODE, {"metadata": {"annotations": annotations}})
        self._api.call("PATCH", NODE, self._new(Findings, "earlier installation").patch())
        confirmed = self.written["verified copies"] = {"claim": self._new(proofs.Proof)}
        proofs._write(self._api, {"metadata": {"name": Path(NODE).name}}, confirmed)
        accounts = self._new(dict[str, set_aside_expiry._Account], "ages of set-aside data")
        self._write(set_aside_expiry.AGES, {key: asdict(account) for key, account in accounts.items()})
