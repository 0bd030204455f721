"""Control planes keep the objects of the previous target, with the real content service and the real age."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from nodebake.agent.controller.inventory import read_artifact
from nodebake.agent.host import generations
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.machine import kept_objects
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.credentials import store
from nodebake.protocol import paths
from nodebake.protocol.generation import Generation, Lineage
from nodebake.protocol.target import Build, ClusterTarget
from tests.support import samples
from tests.support.content import client, serving
from tests.support.layout import IMAGES, Layout, on_loopback

pytestmark = [pytest.mark.slow, pytest.mark.needs("age")]


def test_a_replaced_control_plane_gets_the_founders_objects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = on_loopback(samples.single())
    machine = Layout(tmp_path / "root", cluster, cluster.nodes[0])
    monkeypatch.setattr(paths, "PROGRAMS", Path(str(shutil.which("age"))).parent)
    secrets = store.open(tmp_path / "secrets", cluster, now=datetime.now(UTC))
    first, second, third = (Build(Generation(number, str(number) * 12)) for number in (1, 2, 3))
    content = client(machine)

    def files_of(build: Build) -> dict[str, bytes]:
        lineage = Lineage(build.generation)
        files = nodes.own_files(cluster, machine.node, secrets, NOT_BUILT, image=IMAGES, lineage=lineage)
        return {file.path: file.data or b"" for file in files if file.path.startswith("/etc/nodebake/")}

    def follow(system: System, files: dict[str, bytes], target: ClusterTarget) -> None:
        for path, data in files.items():
            write_atomic(system.path(path), data)
        generations.remember_target(system, target)
        kept_objects.Keeper(system).reconcile(lambda: content)

    def shared() -> list[str]:
        return [name.split("/")[2] for name, (_, top, _) in content.call("GET", "/entries").items() if top]

    founder = System(tmp_path / "founder")
    replaced = System(tmp_path / "replaced")
    updated = files_of(second)
    update = ClusterTarget.first(first).moved_to(second, 0)
    with serving(machine):
        follow(founder, files_of(first), ClusterTarget.first(first))
        kept_objects.keep(founder, content, update, updated)
        follow(founder, {}, update)
        assert sorted(shared()) == [first.generation.digest, second.generation.digest]
        follow(founder, updated, update)
        follow(replaced, updated, update.moved_to(first, 0))
        folder = replaced.path(paths.TARGET_OBJECTS)
        assert read_artifact(folder, has_tokens=False).inventory.is_of(first)
        kept = b"".join((kept_objects.read(replaced, content, first) or {}).values())
        assert b"coredns" in kept and b"token-secret" not in kept and b"AGE-SECRET" not in kept
        assert not any(b"coredns" in content.send("GET", f"/blobs/{blob}") for blob in content.stored_blobs())

        later = ClusterTarget(third, third, second, sequence=9)
        follow(replaced, {}, later)
        kept_objects.keep(replaced, content, later, None)
        assert shared() == [second.generation.digest] and not folder.exists()
