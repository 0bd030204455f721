"""Put update bundles into the content store, and read them back. The functions raise AgentError or OSError."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from nodebake.protocol.errors import UpdateError
from nodebake.protocol.updates.target import Build, ClusterTarget
from nodebake.protocol.updates.update_round import UpdateRound, parse, title

from ...content.client import Client
from ...content.index import MACHINE_LIST, OFFERED, PREVIOUS, STARTED, bundles_for_catch_up, parse_entries
from ...host.crypto import verify_manifest
from ...host.log import abbreviate
from ...host.system import System
from ..bundle import Bundle
from ..machine import prepare


def distribute(bundle: Bundle, content: Client, *, has_peers: bool) -> None:
    """Verify the bundle's blobs, and copy them to all control planes. With `has_peers`, another must answer."""
    manifest = bundle.manifest
    sizes = {part.digest: part.size for part in manifest.included}
    print(f"verifying the {title(manifest.generation.number)}: {sum(sizes.values()) / 1e6:.1f} MB")
    for part in manifest.included:
        bundle.check(part)
    print("copying the update bundle to all control planes")
    content = content.waiting_for(sum(sizes.values()))
    content.call("POST", "/room", sizes)
    for part in manifest.included:
        content.send("PUT", f"/blobs/{part.digest}", bundle.read(part))
    content.send("PUT", f"/blobs/{bundle.digest}", bundle.signed_manifest)
    _put(content, OFFERED, [bundle.digest, *_blobs(manifest, content)], has_peers=has_peers)
    print("the update bundle is stored")  # the kubectl plug-in now empties its upload, so nothing may read it later


def distribute_list(machines: UpdateRound, content: Client, *, has_peers: bool) -> dict[str, UpdateRound]:
    """Like distribute(), for machine_list.read(). Return the list as the only round."""
    encoded = machines.as_manifest().encode()
    digest = hashlib.sha256(encoded).hexdigest()
    content.send("PUT", f"/blobs/{digest}", encoded)
    _put(content, MACHINE_LIST, [digest], has_peers=has_peers)
    return {digest: machines}


def blob(content: Client, digest: str) -> bytes:
    """Return a stored blob. The content service is not trusted, so its answer has to match the digest."""
    data = content.send("GET", f"/blobs/{digest}")
    if hashlib.sha256(data).hexdigest() != digest:
        raise UpdateError(f"cannot read the stored update bundle: the content service has changed the blob {digest}")
    return data


def available(system: System, content: Client, build: Build) -> Build:
    """Return a build with the bundle that the control planes have of its generation, or without a bundle."""
    entries = parse_entries(content.send("GET", "/entries"))
    stored = bundles_for_catch_up(entries).values()
    intact = content.stored_blobs()
    for digest in sorted(intact.intersection(stored), key=lambda digest: digest != build.bundle):
        if verify_manifest(system, blob(content, digest)).generation == build.generation:
            return build._replace(bundle=digest)
    return build._replace(bundle="")


def rounds(system: System, content: Client, digest: str) -> dict[str, UpdateRound]:
    """Return Bundle.rounds() of a stored bundle."""
    last = verify_manifest(system, blob(content, digest))
    return {name: parse(blob(content, name)) for name in last.earlier_rounds} | {digest: last}


def keep(content: Client, target: ClusterTarget, *, has_peers: bool) -> None:
    """Keep the bundles that a confirmed target needs, also for its rollback."""
    intact = content.stored_blobs()
    for name, build in ((PREVIOUS, target.rollback_build), (STARTED, target.confirmed)):
        if build and build.bundle in intact:
            blobs = parse(blob(content, build.bundle)).digests  # OFFERED may be another bundle by now
            _put(content, name, [build.bundle, *sorted(blobs & intact)], has_peers=has_peers)


def thin_media_warnings(manifest: UpdateRound, content: Client) -> Iterator[str]:
    """Name what new machines could not download. A reinstalled control plane may have lost its copy of payloads.iso."""
    parts = {part for name in manifest.served for part in manifest.payloads[name].parts} - set(manifest.included)
    if names := sorted(part.name for part in parts if prepare.lacks(content, part)):
        yield (
            f"cannot install machines from thin media: the bundle and this control plane lack {abbreviate(names)}."
            " Update the cluster with a full bundle. Build it on the build host: doit update include=all"
        )


def _blobs(manifest: UpdateRound, content: Client) -> list[str]:
    """Return the update's blobs that the bundle or the control planes have. Machines have the other ones already."""
    return sorted((manifest.digests & content.stored_blobs()) | {part.digest for part in manifest.included})


def _put(content: Client, name: str, digests: list[str], *, has_peers: bool) -> None:
    content.call("PUT", f"/entries/{name}{'?spread=yes' if has_peers else ''}", digests)
