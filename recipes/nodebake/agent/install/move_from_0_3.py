"""Convert what Nodebake 0.3 has left on a machine and in the cluster. The changelog has the steps.

`nodebake apply` moves one machine, because 0.3 lets an artifact's own agent install it. convert() runs before that
installation commits, so an interruption leaves a machine that runs 0.3 and can be converted again. Control planes that
still run 0.3 need their shared records. So finish() replaces those records only once all control planes have moved.

Media of 0.3 are refused where they enter: see protocol/artifacts/manifest.py, content/bundles.py and the
program first-boot.
"""

from __future__ import annotations

import json
import logging
import shutil
import time
from contextlib import suppress

from nodebake.protocol import paths
from nodebake.protocol.artifacts import manifest
from nodebake.protocol.errors import InstallError, UpdateError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.updates import rotation
from nodebake.protocol.updates.ancestry import HEAD, MAX_BYTES, for_0_3
from nodebake.protocol.updates.generation_record import Finished, GenerationRecord
from nodebake.protocol.updates.rollout import CONFIG_MAP, RolloutState
from nodebake.protocol.updates.target import TARGET, ClusterTarget

from ..content.client import Client, NotFoundError, local_client
from ..content.index import parse_entries
from ..etcd import client as etcd
from ..host import files, generations, identity, last_rollout
from ..host.system import System
from ..kube.client import Api, get_object
from ..kube.resources import CONFIG_MAPS
from ..volumes import directory
from . import generation_record
from .artifact import Artifact
from .store import generation_store

log = logging.getLogger(__name__)

_FIRST_GENERATION = "/var/lib/nodebake/moved-from-0.3"  # the number of the generation with which the machine has moved
_UNFINISHED = "/var/lib/nodebake/moving-from-0.3"  # on a control plane, exists from convert() until finish()
_DAMAGED_REMEDY = "Remove the file, and wait until this machine has received it from the cluster again"
_FINISH_S = 40  # the update service needs two of its checks
# The names of 0.3
_NEWEST = "/var/lib/nodebake/cluster-generation.json"
_TARGET = "/var/lib/nodebake/target.json"
_KEPT_OBJECTS = ("/var/lib/nodebake/target-objects", f"{paths.UPDATE_FOLDER}/objects")
_TIME_SERVERS = "/etc/systemd/timesyncd.conf.d/50-cluster.conf"
_FINISHED_KEY = "/nodebake/finished"


def is_needed(system: System) -> bool:
    """Return whether Nodebake 0.3 has installed the machine's newest generation, or its last healthy one."""
    installed = (generation_store.newest(system), generation_store.linked(system, paths.HEALTHY_ARTIFACT))
    return any(manifest.is_from_0_3((one.folder / manifest.FILE_NAME).read_bytes()) for one in filter(None, installed))


def check(system: System, artifact: Artifact) -> None:
    """Raise InstallError if 0.3 has work left that this version cannot continue."""
    is_control_plane = identity.identity(system).role == "control-plane"  # other machines may have an outdated rollout
    if system.exists(paths.ACTIVATION_UNIT) or (is_control_plane and _has_unfinished_rollout(system)):
        raise InstallError(
            ExitCode.UNSAFE_VERSION,
            "cannot move this machine from Nodebake 0.3: an update has not finished",
            "let that update finish. To see it, run on a control plane: sudo nodebake update",
        )
    if is_control_plane and _is_last_update_withdrawn(system):
        raise InstallError(
            ExitCode.UNSAFE_VERSION,
            "cannot move this machine from Nodebake 0.3: the last update was rolled back or aborted, and the move"
            " would repeat its changes, and no rollback could undo them",
            "return to Nodebake 0.3 and to the site as it was before the upgrade. Revert or correct those"
            " changes in the cluster file, and finish one update",
        )
    has_keys = system.exists(paths.INSTALLED) and system.exists(paths.KEY_STATE)
    if has_keys and _key_round(system) != _key_round(artifact.node_files):
        raise InstallError(
            ExitCode.UNSAFE_VERSION,
            "cannot move this machine from Nodebake 0.3: the artifact has the keys of an unfinished key rotation",
            "finish the rotation with the bundle that Nodebake 0.3 has built: sudo nodebake update BUNDLE",
        )


def convert(system: System, artifact: Artifact) -> None:
    """Give the machine the state that the artifact's agent expects, and rule out a rollback to 0.3."""
    log.info("moving this machine from Nodebake 0.3. No rollback returns to that version")
    newest = system.load(_NEWEST, HEAD.at(_NEWEST, _DAMAGED_REMEDY), MAX_BYTES)
    generations.remember(system, GenerationRecord(newest, _converted_target(system)))
    for path in directory.declared(system):  # without a mark, a claim's empty disk would count as a replaced disk
        directory.Directory(system, path).record(0)
    system.path(_TIME_SERVERS).unlink(missing_ok=True)  # it would add the ISO's servers to the cluster file's
    system.path(paths.ROLLBACK_ARTIFACT).unlink(missing_ok=True)
    if installed := generation_store.newest(system):
        (installed.folder / "previous").unlink(missing_ok=True)
    if first := generations.running(artifact.node_files):
        files.write_atomic(system.path(_FIRST_GENERATION), str(first.number))
    if identity.identity(system).role == "control-plane":
        files.write_atomic(system.path(_UNFINISHED), "")


def clean_up(system: System) -> None:
    """Delete the files of 0.3, once the services that would write them again have been replaced.

    With its target, the `nodebake apply` of 0.3 would go on to import a module from a layer that is gone.
    """
    for folder in _KEPT_OBJECTS:
        shutil.rmtree(system.path(folder), ignore_errors=True)
    for path in (_NEWEST, _TARGET):
        system.path(path).unlink(missing_ok=True)


def finish(system: System, finished: Finished | None) -> None:
    """Replace the shared records of 0.3 once all control planes have moved. Raise AgentError or OSError.

    Each control plane does this once. One that was powered off may do it after later updates, whose records stay.

    Args:
        finished: GenerationRecord.finished, which convert() leaves empty.
    """
    if finished is None or not system.exists(_UNFINISHED):
        return
    from ..kube import masters  # needs `cryptography`, which only control planes have

    # The API server of a control plane from an ISO of 0.3 reads only this key. It now waits instead of serving.
    closed = finished._replace(generation=for_0_3(finished.generation))
    entry = {"key": etcd.encode(_FINISHED_KEY), "value": etcd.encode(json.dumps(closed))}
    generation_record.ask_etcd(system).member.call("kv/put", entry)
    with masters.connect(system) as api:
        _delete_rollout(api)
    _delete_bundles(local_client(60))
    system.path(_UNFINISHED).unlink()
    log.info("all control planes have moved from Nodebake 0.3")


def require_finished(system: System) -> None:
    """Wait until the update service has run finish(). Raise UpdateError if that does not happen soon."""
    if not system.exists(_UNFINISHED):
        return
    print("waiting until all control planes have moved from Nodebake 0.3")
    for _ in range(_FINISH_S):
        time.sleep(1)
        if not system.exists(_UNFINISHED):
            return
    raise UpdateError(
        "cannot change the cluster: not all control planes have moved from Nodebake 0.3 to the same generation",
        "On each control plane, apply its node.tar of the newest build: sudo nodebake apply DIR",
    )


def check_rollback(system: System, destination: int) -> None:
    """Raise InstallError for a rollback to the time before the move. `destination` is a generation's number, or 0."""
    first = system.text(_FIRST_GENERATION) or ""
    if first.isdecimal() and destination < int(first):
        raise InstallError(
            ExitCode.UNSAFE_VERSION,
            f"cannot roll back: generation {first} has replaced Nodebake 0.3, and that move is one way",
            "To undo a change, revert it in the cluster file, and update the cluster",
        )


def _has_unfinished_rollout(system: System) -> bool:
    rollout = last_rollout.read(system)
    return rollout is not None and (rollout.is_active or rollout.state == RolloutState.PAUSED)


def _old_target(system: System) -> ClusterTarget | None:
    return system.load(_TARGET, TARGET.at(_TARGET, _DAMAGED_REMEDY))


def _is_last_update_withdrawn(system: System) -> bool:
    target = _old_target(system)
    if target is None:
        return False
    # A control plane that has moved shares an unfinished target too, but without a bundle.
    return target.is_rollback or (bool(target.build.bundle) and target.last_finished != target.build)


def _key_round(node_files: System) -> int:
    return rotation.read(node_files.path(paths.KEY_STATE)).number


def _converted_target(system: System) -> ClusterTarget | None:
    """Return the target without its bundles and as unfinished, so that no plan makes it the rollback generation."""
    old = _old_target(system)
    if old is None:
        return None
    build = old.build._replace(bundle="")
    return ClusterTarget(
        build=build,
        confirmed=build,
        sequence=old.sequence + 1,  # it replaces the copies in the rollout and on control planes with 0.3
        etcd_cluster=old.etcd_cluster,
        is_restored=old.is_restored,
        keys_begun=old.keys_begun,
    )


def _delete_rollout(api: Api) -> None:
    path = f"{CONFIG_MAPS}/{CONFIG_MAP}"
    stored = get_object(api, path)
    if stored and "most_ready_pods" in json.loads(stored["data"]["rollout"]):  # only 0.3 writes this field
        api.call("DELETE", path, {"preconditions": {"resourceVersion": stored["metadata"]["resourceVersion"]}})


def _delete_bundles(content: Client) -> None:
    """Remove the bundles and the kept objects from the content store. Added images and thin media's payloads stay."""
    for name, entry in parse_entries(content.send("GET", "/entries")).items():
        if entry.top and name.startswith("update/"):
            is_outdated = True  # also if the manifest is lost, because nobody can use such an entry
            if not name.startswith("update/objects/"):
                with suppress(NotFoundError):
                    is_outdated = manifest.is_from_0_3(content.send("GET", f"/blobs/{entry.top}"))
            if is_outdated:
                content.call("PUT", f"/entries/{name}", [])
