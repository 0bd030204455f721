"""Keep the payload's container images complete and pinned in containerd's store.

The kubelet's garbage collection and `crictl rmi --prune` do not remove pinned images, and there may be no registry to
download them from again. A prepared update adds its new names, because the first updated control plane creates objects
that need these images.
"""

from __future__ import annotations

import fcntl
import json
import logging
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.artifacts import archive
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.images import image_catalog, image_names
from nodebake.protocol.images.image_archive import media_type_of, parts_at
from nodebake.protocol.images.image_catalog import Catalog
from nodebake.protocol.images.image_files import Span

from .files import check_space_for_update, write_atomic
from .log import NOTICE
from .system import System, run

log = logging.getLogger(__name__)

_CATALOG = f"{paths.CURRENT_PAYLOAD}/{image_catalog.FILE}"
_PINNED = "io.cri-containerd.pinned"
_TIMEOUT_S = 3600
_SLOWEST_RATE = 1e6  # bytes per second; extends the time limit of an import
_REMEDY = "Read the log on that machine: journalctl -u containerd"


def main() -> None:
    """Run `nodebake import-images`. Without changes, it logs nothing."""
    if failures := _sync(System()):
        raise AgentError("\n".join(failures.values()), _REMEDY)


def offer(system: System, payload: Path) -> None:
    """Import the images with new names from the payload of an update, and keep them pinned until withdraw().

    Raises:
        UpdateError: The disk is too full, or an import has failed.
    """
    offered = image_catalog.read(payload / image_catalog.FILE)
    installed = image_catalog.read(system.path(_CATALOG))
    names = offered.pinned.keys() - installed.pinned.keys()
    changed = {name: blobs for name, blobs in offered.pinned.items() if blobs != installed.pinned.get(name)}
    if not changed:
        return
    stored = {digest for blobs in installed.pinned.values() for digest in blobs}
    missing = [blobs for name, blobs in changed.items() if not _is_unpacked(system, name, blobs[0])]
    size = offered.containerd_bytes({digest for blobs in missing for digest in blobs}, stored)
    check_space_for_update(system, paths.CONTAINERD_DATA, size)
    write_atomic(system.path(paths.UPDATE_PINNED_IMAGES), offered.encode())
    for name, problem in _sync(system).items():
        if name in names:  # the update may be the repair for the other images
            withdraw(system)
            raise UpdateError(problem, _REMEDY)


def withdraw(system: System) -> None:
    """Let the next run unpin the offered images that the installed payload lacks."""
    system.path(paths.UPDATE_PINNED_IMAGES).unlink(missing_ok=True)


def has_unfinished_import(system: System) -> bool:
    """Return whether the import of an image has failed, or is still running."""
    return '": ""' in (system.text(paths.IMPORTED_IMAGES) or "")


def finish_import(system: System) -> None:
    """Wait for a long import, or repeat a failed one. The service of the import reports what still fails."""
    if has_unfinished_import(system):
        with suppress(UpdateError, OSError):
            _sync(system)


def _sync(system: System) -> dict[str, str]:
    """Import missing, damaged and changed images, and unpin earlier images. Return name -> problem for failures."""
    record = system.path(paths.IMPORTED_IMAGES)
    with record.with_suffix(".lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        catalogs = [image_catalog.read(system.path(path)) for path in (paths.UPDATE_PINNED_IMAGES, _CATALOG)]
        wanted = {name: catalog for catalog in catalogs for name in catalog.pinned}
        recorded = re.findall(r'"(\S+)": "(\w*)"', system.text(paths.IMPORTED_IMAGES) or "")  # tolerates damage
        statuses = _pinned_images(system)
        imported = {name: digest for name, digest in recorded if name in statuses}
        failures = {}
        for name, catalog in wanted.items():
            digest = catalog.pinned[name][0]
            if imported.get(name) == digest and statuses[name] == "complete":
                continue
            imported[name] = ""  # an interrupted import may leave a pin
            write_atomic(record, json.dumps(imported))
            if reason := _import(system, catalog, name):
                failures[name] = f"cannot import the container image {name} into containerd: {reason}"
            else:
                imported[name] = digest
                write_atomic(record, json.dumps(imported))
        for name in imported.keys() - wanted.keys():
            log.log(NOTICE, "unpinning the container image %s of another payload, so the kubelet may delete it", name)
            if run(_ctr(system, "label", name, f"{_PINNED}=")).code == 0:
                del imported[name]
                write_atomic(record, json.dumps(imported))
        return failures


def _pinned_images(system: System) -> dict[str, str]:
    """Return name -> status, such as "complete". Raises UpdateError if containerd does not answer."""
    result = run(_ctr(system, "check", f'labels."{_PINNED}"==pinned'), seconds=_TIMEOUT_S)
    if result.code != 0 and not result.text:  # ctr also fails after it has listed a damaged image
        raise UpdateError(f"cannot list the container images: {result.error or 'containerd does not answer'}", _REMEDY)
    return {row[0]: row[3] for row in map(str.split, result.text.splitlines())}


def _is_unpacked(system: System, name: str, digest: str) -> bool:
    """Return whether containerd has an image already, as it does after a dry run or a declined plan."""
    selector = f'name=="{name}",target.digest=="sha256:{digest}"'
    return run(_ctr(system, "check", "--quiet", selector), seconds=_TIMEOUT_S).text.strip() == name


def _import(system: System, catalog: Catalog, name: str) -> str:
    """Import an image. Return the reason for a failure, or an empty string."""
    log.log(NOTICE, "importing the container image %s into containerd", name)
    # --sync-fs prevents empty files after a power failure, and needs --local.
    command = _ctr(system, "import", "--local", "--sync-fs", f"--label={_PINNED}=pinned", "-")
    seconds = _TIMEOUT_S + sum(catalog.blobs[digest].size for digest in catalog.pinned[name]) / _SLOWEST_RATE
    try:
        result = run(command, data=_layout(catalog, name, system.path(paths.BLOBS)), seconds=seconds, errors=True)
    except (OSError, EOFError, ValueError, zlib.error) as error:
        return f"one of its files in {paths.BLOBS} is missing or damaged ({error})"
    if result.code != 0:
        return result.error or result.text.strip()[-200:] or "ctr failed"
    return "" if _pinned_images(system).get(name) == "complete" else f"one of its files in {paths.BLOBS} is damaged"


def _layout(catalog: Catalog, name: str, store: Path) -> Iterator[bytes]:
    """Yield a tar file with an image in the OCI image layout. containerd checks the digests."""
    for digest in catalog.pinned[name]:
        size = catalog.blobs[digest].size
        yield archive.header(f"blobs/sha256/{digest}", size)
        with catalog.open(digest, store) as file:
            yield from parts_at(file, Span(0, size))
        yield archive.padding(size)
    top = catalog.pinned[name][0]
    with catalog.open(top, store) as file:
        entry = {"mediaType": media_type_of(json.load(file)), "digest": f"sha256:{top}", "size": file.tell()}
    index = {"schemaVersion": 2, "manifests": [{**entry, "annotations": {image_names.NAME: name}}]}
    for path, document in {"index.json": index, "oci-layout": {"imageLayoutVersion": "1.0.0"}}.items():
        content = json.dumps(document).encode()
        yield archive.header(path, len(content)) + content + archive.padding(len(content))
    yield archive.END


def _ctr(system: System, *arguments: str) -> list[str]:
    return [str(system.path(f"{paths.CURRENT_PAYLOAD}/bin/ctr")), "--namespace=k8s.io", "images", *arguments]
