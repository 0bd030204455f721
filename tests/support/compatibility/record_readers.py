"""Read each record that machines store or exchange, with the functions that the agent uses.

After a release, its copy of this file runs as a program, and reads what the next version's record_writers.py has
written. So keep the names of the results, and of the files that they come from. The program reads the machines in the
folders that it gets as arguments, and prints the results as JSON.
"""

import base64
import json
import sys
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

from nodebake.agent.backup import machine_restores, namespace_restores
from nodebake.agent.backup_store import bound_claims, index, objects, series
from nodebake.agent.backup_store.target_status import TargetStatus
from nodebake.agent.content import index as content_index
from nodebake.agent.content.node_users import NodeUsers
from nodebake.agent.controller import inventory, inventory_configmap
from nodebake.agent.controller.charts import managed_releases, release_rollback, releases
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.checkpoint import Checkpoint, Kind
from nodebake.agent.etcd import backups, database, uploads
from nodebake.agent.etcd.member import data, peers, recover, roster
from nodebake.agent.host import data_disks, generations, identity
from nodebake.agent.host.system import System
from nodebake.agent.install import changes, entry, generation_record, machine_settings, rollback
from nodebake.agent.install.logins import accounts, removed_logins
from nodebake.agent.kube.client import ApiError
from nodebake.agent.kube.resources import VOLUMES
from nodebake.agent.restore import interim
from nodebake.agent.restore.bundles import Index
from nodebake.agent.restore.progress import Progress
from nodebake.agent.status import cluster_objects, target
from nodebake.agent.update.command import node_files
from nodebake.agent.update.command.claims import earlier_data
from nodebake.agent.update.coordinator import held_claims
from nodebake.agent.update.machine import activation
from nodebake.agent.volume_service import set_aside_expiry
from nodebake.agent.volumes import set_aside_list, space_report, swap, verified_copies
from nodebake.agent.volumes.directory import Directory
from nodebake.protocol import paths, versions
from nodebake.protocol.artifacts.installer_settings import Settings
from nodebake.protocol.artifacts.parts import PartDescription
from nodebake.protocol.backups.findings import Findings
from nodebake.protocol.images import image_catalog
from nodebake.protocol.machine.choices import Choices
from nodebake.protocol.updates import rotation, update_round
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.receipt import RECEIPT
from nodebake.protocol.updates.rollout import MachineReport, Rollout
from nodebake.protocol.updates.target import Build

BUILD = Build(Generation(1, "a" * 12))
BACKUP = "/backup"
VOLUME = f"{VOLUMES}/volume"
CLAIM = {"metadata": {"uid": "claim"}}
BOUND = {"spec": {"claimRef": {"namespace": "a", "name": "b", "uid": "claim"}}, "status": {"phase": "Bound"}}
BOUND_AT = 1
DIRECTORY = "/srv/volume"
NODE = "/api/v1/nodes/worker-1"
RESULT_FILE = f"{paths.UPDATE_RUNTIME}/result.json"


class Api:
    """An API server that keeps its objects in a file."""

    def __init__(self, root: Path) -> None:
        self._file = root / "api.json"
        self._objects = json.loads(self._file.read_text()) if self._file.exists() else {}

    def call(self, method: str, path: str, body: Any = None, **_: object) -> Any:
        if method == "GET":
            if path not in self._objects:
                raise ApiError(404, path)
            return self._objects[path]
        if method == "POST":
            path += f"/{body['metadata']['name']}"
        metadata = body.get("metadata", {}) | {"resourceVersion": "1"}
        if method == "PATCH" and "annotations" in metadata:
            earlier = self._objects.get(path, {}).get("metadata", {})
            metadata["annotations"] = earlier.get("annotations", {}) | metadata["annotations"]
        self._objects[path] = body | {"metadata": metadata}
        self._file.write_text(json.dumps(self._objects))
        return self._objects[path]

    def items(self, path: str, labelSelector: str) -> list[Any]:
        wanted = [term.split("=") for term in labelSelector.split(",") if "=" in term]
        found = (item for key, item in self._objects.items() if key.startswith(path))
        return [item for item in found if all(item["metadata"]["labels"][key] == value for key, value in wanted)]


def read_all(root: Path) -> dict[str, Any]:
    """Return name -> the record, for a machine from record_writers.py."""
    system = System(root)
    api = Api(root)
    with patch("nodebake.agent.kube.masters.connect", lambda *_: nullcontext(api)):
        on_machine = _node_files(system) | _state(system) | _messages(system) | _etcd(system)
        return on_machine | _cluster(system, api) | _volumes(system, api)


def _node_files(system: System) -> dict[str, Any]:
    artifact = system.path(paths.INVENTORY).parent
    listed = inventory.read_artifact(artifact).inventory
    with patch.object(paths, "ETCD_ROSTER", system.path(paths.ETCD_ROSTER)):
        members = roster.read()
    return {
        "identity": identity.identity(system),
        "generation and facts": Head.from_files(system.read),
        "inventory": listed,
        "releases": releases.read(artifact, listed.document),
        "roster": members,
        "keys": rotation.read(system.path(paths.KEY_STATE)),
        "versions": versions.installed(system.path(paths.VERSIONS)),
        "settings": PartDescription.parse(system.text(paths.SETTINGS_PART)),
        "content users": NodeUsers(system.path(paths.CONTENT_USERS))._current(),
        "accounts": {name: list(account) for name, account in accounts._wanted(system).items()},
        "data disks": data_disks.listed(system),
    }


def _state(system: System) -> dict[str, Any]:
    with patch.object(entry, "_command", lambda *_: []), patch.object(entry, "run", lambda *_, **__: Mock(code=0)):
        impact = entry.check(system, Mock())
    failure = entry._failure(system, "", "")
    artifact = Mock(node_files=system, units=lambda: ["kubelet.service", "etcd.service"])
    return {
        "cluster record": generations.record(system),
        "highest generation": generations.highest(system),
        "finished generation": generations.last_finished(system),
        "credentials source": rollback.credentials_digest(system),
        "activation": activation.load(system),
        "impact": impact,
        "failure": [failure.exit_code, failure.problem, failure.remedy],
        "pending restarts": changes._pending(system, artifact),
        "original sysctls": machine_settings._original_sysctls(system),
        "removed logins": removed_logins.read(system),
        "choices": Choices.read(system.root),
        "position": _position(system),
        "last rollout": target.pause_warnings(system),
        "controller's report": cluster_objects.read_report(system),
        "content index": content_index.Index(system.root).load(has_blobs=False),
        "site restore": Progress.load(system),
        "upload result": uploads._last_result(system),
        "backup description": [backups.contents(system.path(BACKUP)), backups.installation(system.path(BACKUP))],
    }


def _messages(system: System) -> dict[str, Any]:
    return {
        "rollout": Rollout.parse(json.loads(system.read("rollout"))),
        "report": MachineReport.parse(json.loads(system.read("report"))),
        "head": Head.parse(system.read("head")),
        "round": update_round.parse(system.read("round")),
        "catalog": image_catalog.parse(system.read("catalog")),
        "installer settings": Settings.parse(system.text("installer")),
        "site index": Index.parse(system.text("site index")),
    }


def _etcd(system: System) -> dict[str, Any]:
    with patch.object(database, "_Tree", lambda _: Mock(bucket=lambda _: [(b"", b"")])):
        about = database.ABOUT_KEY, system.read("about")
        with patch.object(database, "_key_value", lambda _: about), patch.object(database, "revision", lambda _: 1):
            contents = database.inspect(system.path("about"))
    return {
        "record in etcd": generation_record._decode(base64.b64decode(system.read("etcd record"))),
        "about": [contents.cluster, contents.kubernetes],
        "member record": data.read_record(system.path("member")),
        "member state": _answer(system.read("member state"), peers.parse_state),
        "candidates": _answer(system.read("candidates"), recover._CANDIDATES.parse),
    }


def _answer(message: bytes, parse: Any) -> Any:
    """Let another etcd machine send a message."""
    connection = nullcontext(Mock(recv=Mock(side_effect=[message, b""])))
    context = Mock(wrap_socket=Mock(return_value=connection))
    with patch("socket.create_connection", Mock(return_value=connection)), patch.object(peers, "_is_member"):
        return peers._ask_machine("https://peer:2380", peers.STATE, parse, context)


def _cluster(system: System, api: Api) -> dict[str, Any]:
    checkpoint = Checkpoint(api, BUILD)
    with (
        patch.object(release_rollback, "StoredRelease"),
        patch.object(release_rollback, "Revision", lambda *arguments: arguments[-1]),
    ):
        release = release_rollback.ReleaseRollback(api, "a/b", checkpoint.read(Kind.RELEASE)["a/b"])
    return {
        "object record": object_record.get(api),
        "ledger": managed_releases.get(api),
        "inventory record": inventory_configmap.get(api),
        "undo: base": checkpoint.base(),
        "undo: build": node_files.saved_objects(checkpoint).objects,
        "undo: copies": [record.id for record in earlier_data.read(checkpoint).values() if record.id],
        "undo: release": [release.saved, release.outcome, release._saved_objects],
        "repository": TargetStatus.read(api),
        "result of a copy": bound_claims.Claim("a/b", CLAIM, api.call("GET", VOLUME), [], Mock()).result,
    }


def _volumes(system: System, api: Api) -> dict[str, Any]:
    volume = api.call("GET", VOLUME) | BOUND
    node = api.call("GET", NODE)
    directory = Directory(system, DIRECTORY)
    return {
        "target index": index._INDEX.parse(system.read("target index")),
        "states of objects": objects._STATES.parse(system.read("states of objects")),
        "namespace restores": namespace_restores.read(api),
        "machine restores": machine_restores.read(api),
        "held by a rollback": held_claims.held(Mock(items=lambda _: [volume])),
        "held data": swap.whole_label(directory, BOUND_AT),
        "series": series.continued_by(volume),
        "set-aside data": set_aside_list.of_node(node),
        "full claims": space_report.of_node(node),
        "ages of set-aside data": set_aside_expiry._read(system),
        "verified copies": verified_copies.of_node(node),
        "earlier installation": Findings.of(node),
        "volumes of the empty cluster": interim.pending(system),
        "undo: earlier data": earlier_data.read(Checkpoint(api, BUILD)),
        "receipt": RECEIPT.parse(system.read("receipt")),
    }


def _position(system: System) -> list[Any]:
    """Return the line and the warnings of status. The advice about restores differs between versions."""
    advice = ("etcd was restored", "the restore of the site")
    line, warnings = target.state(system)
    return [line, [warning for warning in warnings if not warning.startswith(advice)]]


def plain(value: Any) -> Any:
    """Return a value as JSON. A dataclass or a named tuple becomes {"record": its fields}."""
    if is_dataclass(value):
        return {"record": {field.name: plain(getattr(value, field.name)) for field in fields(value)}}
    if hasattr(value, "_asdict"):
        return {"record": plain(value._asdict())}
    if isinstance(value, Mapping):
        return {key: plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(value)
    return value if isinstance(value, str | int | float | None) else str(value)


if __name__ == "__main__":
    results = [plain(read_all(Path(folder))) for folder in sys.argv[1:]]
    print(json.dumps({"version": versions.NODEBAKE_VERSION, "machines": results}))
