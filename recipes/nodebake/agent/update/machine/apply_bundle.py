"""Install this machine's part of an update bundle, without an API server and without other machines.

This module does for bundles what first-boot does for a node tarball: it verifies and stages the artifact. The bundle's
own agent then checks and activates the artifact. All functions raise AgentError or OSError.
"""

from __future__ import annotations

import logging
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.errors import InstallError, UsageError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.machine.daemons import CONTENT

from ...content.index import OFFERED
from ...host.identity import identity
from ...host.system import System, run
from ...install.artifact import Artifact, Reason
from ...install.store import blobs, generation_store, layers, media, share_payloads
from ..bundle import Bundle, open_bundle

log = logging.getLogger(__name__)


def main(files: Sequence[Path], *, check: bool) -> int:
    """Run `nodebake install-bundle`, and return the exit code of the bundle's agent."""
    system = System()
    with opened(system, files) as bundles, generation_store.lock(system, wait=not check):
        try:
            artifact = stage(system, bundles)
            layers.mount(system, artifact.payload.layers[:2])
            command = [*artifact.payload.entry.split(), "install", f"--reason={Reason.APPLY}", str(artifact.folder)]
            return subprocess.run([*command, "--check"] if check else command).returncode
        finally:
            shutil.rmtree(system.path(paths.STAGED_ARTIFACT), ignore_errors=True)  # it has copies of keys


@contextmanager
def opened(system: System, files: Sequence[Path]) -> Iterator[list[Bundle]]:
    """Yield the bundles with verified manifests, the newest first. The newest bundle has to list this machine."""
    machine = identity(system)
    if machine.role == "worker":
        raise UsageError(
            "cannot apply an update bundle on a worker: only control planes can decrypt a worker's files",
            "Run on a control plane: sudo nodebake update BUNDLE",
        )
    with ExitStack() as stack:
        bundles = [stack.enter_context(open_bundle(system, file)) for file in files]
        bundles.sort(key=lambda bundle: bundle.manifest.generation.number, reverse=True)
        if machine.node not in bundles[0].manifest.machines:
            raise UsageError(
                f"cannot apply {bundles[0].manifest.generation}: the update bundle does not list {machine.node}",
                "Use the newest bundle. If the machine was removed from the cluster or denied, power it off",
            )
        yield bundles


def stage(system: System, bundles: Sequence[Bundle]) -> Artifact:
    """Stage the first bundle's artifact. The other bundles supply the blobs that the first bundle leaves out."""
    name = identity(system).node
    manifest = bundles[0].manifest
    log.info("copying and verifying %s", manifest.generation)
    node_files = bundles[0].packed_node_files(manifest, name)
    artifact = generation_store.prepare(system, manifest.manifest_of(name), node_files, paths.STAGED_ARTIFACT)
    missing = blobs.missing(system, artifact.payload.parts)
    blobs.check_space(system, missing)
    wanted = {part.digest: part for part in missing}
    for bundle in bundles:
        media.copy_wanted(system, bundle, wanted, paths.BLOBS)
    if wanted:
        raise InstallError(
            ExitCode.NO_MEDIA,
            f"cannot find {min(wanted.values()).name}: the bundle works only from generation {manifest.base} on",
            "pass the earlier bundles to the same command. Or build a full bundle: doit update include=all",
        )
    return artifact


def share(bundles: Sequence[Bundle]) -> None:
    """Give this control plane's content service the first bundle, with its blobs from all bundles.

    `nodebake update` takes only one bundle, and expects the blobs of earlier bundles in the content store.
    """
    log.info("copying the update bundle to the content service, where other machines download it")
    run(["systemctl", "start", CONTENT], seconds=120)  # waits for the restart that the activation has requested
    content = share_payloads.wait_for_content_service()
    newest = bundles[0]
    digests = newest.manifest.digests
    sources = {part: bundle for bundle in bundles for part in bundle.carried if part.digest in digests}
    content.call("POST", "/room", {part.digest: part.size for part in sources})
    for part, bundle in sources.items():
        content.send("PUT", f"/blobs/{part.digest}", bundle.read(part))
    content.send("PUT", f"/blobs/{newest.digest}", newest.signed_manifest)
    available = (digests & content.stored_blobs()) | {part.digest for part in sources}
    content.call("PUT", f"/entries/{OFFERED}", [newest.digest, *sorted(available)])
