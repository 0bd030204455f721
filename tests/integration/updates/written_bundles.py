"""Write update bundles with small layers, and read them as the machines do."""

from pathlib import Path

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.bundle import open_bundle
from nodebake.builder.artifacts.node import Packed
from nodebake.builder.artifacts.payload import BuiltPayload
from nodebake.builder.artifacts.update import Update
from nodebake.builder.commands import main
from nodebake.builder.formats.archive import Blob
from nodebake.builder.site import handover, history
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.steps import update
from nodebake.protocol import paths
from tests.support.builder.doit_runs import last_bundle


def write_bundle(build: Build, *contents: bytes) -> Path:
    """Run the last steps of `doit update`, with a payload that has these layers."""
    blobs = []
    for number, content in enumerate(contents):
        part = Blob.of(f"layers/{number}.img", content).part
        source = build.paths.build / part.digest
        source.write_bytes(b"header" + content)
        blobs.append(Blob(part, source, len(b"header")))
    base = history.bundle_scope(history.recorded(build), is_complete=False).base
    bundle = Update(build.cluster, build.secrets, history.lineage(build), {}, base)
    bundle.add(build.cluster.nodes[0], Packed(b"secret", 6), BuiltPayload.of(blobs, "agent"))
    step = update.UpdateBundle(build, is_complete=False)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(update, "_round", lambda *_: (bundle, {}))
        patch.setattr(update, "built_os", lambda *_: None)
        patch.setattr("nodebake.builder.site.last_build.record", lambda *_: None)
        step.run(None)
    main.finish(build, ["update"], [handover.checksums(build, step.deliverables(None))])
    return last_bundle(build.paths.folder)


def machine(build: Build) -> System:
    system = System(build.paths.build / "machine")
    write_atomic(system.path(paths.SIGNING_PUBLIC_KEY), build.secrets.signing.public_pem)
    return system


def read(build: Build, path: Path) -> list[bytes]:
    """Return the layers of a bundle."""
    with open_bundle(machine(build), path) as bundle:
        return [b"".join(bundle.read(part)) for part in bundle.carried if part != bundle.manifest.node_files]
