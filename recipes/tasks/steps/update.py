"""The step that writes the file which updates a running cluster."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from recipes.agent.protocol.manifest import title
from recipes.artifacts import node, seed, update
from recipes.artifacts.update import Update
from recipes.credentials import rotation
from recipes.model.cluster import Node
from recipes.tasks import history
from recipes.tasks.context import Build
from recipes.tasks.fingerprint import digest
from recipes.tasks.nodefiles import NodeFiles
from recipes.tasks.steps.step import ClusterStep
from recipes.util.errors import BakeError
from recipes.util.statefile import StateFile

_NOTHING: dict[str, Any] = {"serial": 0, "payloads": [], "keys": 0}  # what a cluster has had before its first update


class UpdateFile(ClusterStep):
    """Writes update.tar and update.iso.

    is_complete: also include the payloads and the rounds of key rotations that earlier updates had
    """

    def __init__(self, build: Build, *, is_complete: bool) -> None:
        super().__init__(build)
        self._is_complete = is_complete

    def inputs(self, key: None) -> None:
        return None  # run each time: a cluster that finds a file too old needs one with a later serial

    def outputs(self, key: None) -> Sequence[Path]:
        return self.build.paths.updates

    def run(self, key: None) -> None:
        build = self.build
        (iso, tar) = self.build.paths.updates
        files = NodeFiles(self.build)
        if build.round is not None:
            raise BakeError("cannot write an update for one round: the file has all of them", remedy="leave out round=")
        content = update.Update(build.cluster, build.secrets, history.generation(build))
        for machine in _machines(build):
            content.add(machine, build.paths.tarball(machine), files.payload_of(machine))
        record = StateFile(build.store_dir / "last-update.json")
        identity = digest({"tarballs": content.tarballs})
        last = {"identity": "", **_NOTHING, **(record.get("last", "update") or {})}
        # Building the same update again must not drop anything: the first file may never have left the build host.
        base = last["base"] if last["identity"] == identity else {name: last[name] for name in _NOTHING}
        delivered = _NOTHING if self._is_complete else base
        serial = max(int(build.now.timestamp()), last["serial"] + 1)
        without = content.payloads.keys() & delivered["payloads"]
        rounds = rotation.rounds(build.secrets)[delivered["keys"] + 1 : -1]
        earlier = [_round(build.with_secrets(secrets)) for secrets in rounds if secrets.authorities_end > build.now]
        content.write(tar, serial=serial, without=without, earlier=earlier)
        seed.write_iso({tar.name: tar}, iso, label=update.LABEL, mtime=serial)
        brought = {"serial": serial, "payloads": [*content.payloads], "keys": build.secrets.keys.number}
        record.remember("last", "update", {"identity": identity, **brought, "base": base})
        if without:
            build.host.progress.warn(
                f"the file leaves out {len(without)} payloads that the {title(base['serial'])} had. If that update "
                "never reached the cluster: doit update include=all"
            )


def _round(build: Build) -> Update:
    """Return an update with the files that the machines have in one round of a key rotation."""
    content = update.Update(build.cluster, build.secrets, history.generation(build))
    files = NodeFiles(build)
    machines = _machines(build)
    tarball = build.paths.nodes / ".round.tar"  # prepare_build() removes a leftover
    with build.host.progress.step(f"files that {build.secrets.keys.step} keys", len(machines), "machines") as advance:
        for done, machine in enumerate(machines, 1):
            packed = node.pack(files.checked(machine), mtime=build.mtime)
            payload = files.payload_of(machine)
            node.write(packed, tarball, build.secrets, mtime=build.mtime, payload=payload, full=False)
            content.add(machine, tarball, payload)
            advance(done)
    tarball.unlink()
    return content


def _machines(build: Build) -> list[Node]:
    return [node for node in build.cluster.nodes if not node.denied]
