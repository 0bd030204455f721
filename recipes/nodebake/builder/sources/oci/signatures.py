"""Verify the signatures that cosign has made with a key, and pack them for the cluster's registry.

cosign has two formats (its specs/SIGNATURE_SPEC.md and specs/BUNDLE_SPEC.md, v3.0). The older one is a manifest with
the tag sha256-HEX.sig. The newer one is a bundle among the image's referrers. If a registry has no referrers API, as
the cluster's, clients read the referrers from an index with the tag sha256-HEX.
"""

import base64
import hashlib
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import cast

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from nodebake.builder.model.files import Image
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.http.http_client import NotServed
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.sources.oci.assemble import from_artifact
from nodebake.builder.sources.oci.pull import MALFORMED, MAX_MANIFESTS, Blob, has_manifest, pull_artifact, registry_of
from nodebake.builder.sources.oci.registry import INDEX, Registry
from nodebake.builder.util.compact_json import canonical_json
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import untrusted
from nodebake.protocol.images.image_names import parse
from nodebake.protocol.types import Json

SECTION = "signatures"  # of the lock file: "REPOSITORY@DIGEST by KEY" -> digests of the signatures' manifests
_SIMPLE = "application/vnd.dev.cosign.simplesigning.v1+json"
_BUNDLE = "application/vnd.dev.sigstore.bundle.v0.3+json"
_STATEMENT = b"application/vnd.in-toto+json"
_PREDICATE = "https://sigstore.dev/cosign/sign/v1"  # other statements, such as a scanner's report, approve nothing


class NotSigned(BakeError):
    """The registry has no valid signature of a digest by a key."""


def obtain(reference: str, digest: str, key: bytes, build_host: BuildHost) -> list[Image]:
    """Return the signatures of a digest by a public key (DER) as artifacts, one for each format. Lock their digests.

    Raises:
        NotSigned: There is no such signature.
        BakeError: A download fails, or the lock file names something else.
    """
    name = parse(reference)._replace(tag="", digest=digest)
    registry = registry_of(reference, build_host)
    entry = LockEntry(build_host, SECTION, f"{name} by {key_id(key)}")
    locked = str(entry.claimed() or "").split()
    if not entry.verified() and not all(has_manifest(reference, manifest, build_host) for manifest in locked):
        raise entry.refusal("names a signature that this repository does not serve")
    valid = _valid_among(locked, registry, digest, key) if locked else verify(reference, digest, key, build_host)
    if not valid:
        raise entry.refusal("names no valid signature")
    tag = name._replace(tag=digest.replace(":", "-"), digest="")
    artifacts = []
    for kind, manifest in sorted(valid.items()):
        blobs = pull_artifact(reference, manifest, build_host, untrusted.LARGEST_DOCUMENT)
        if kind == _SIMPLE:
            artifacts.append(from_artifact(f"{tag}.sig", blobs))
        else:
            artifacts.append(from_artifact(str(tag), [_index_of(blobs[0], build_host), *blobs]))
    entry.replace(" ".join(sorted(valid.values())))
    return artifacts


def verify(reference: str, digest: str, key: bytes, build_host: BuildHost) -> dict[str, str]:
    """Return the registry's signatures of a digest by a public key (DER), as media type -> digest of the manifest.

    Raises:
        NotSigned: There is no such signature.
        BakeError: A download fails.
    """
    registry = registry_of(reference, build_host)
    candidates = sorted(set(_candidates(registry, digest)))
    if valid := _valid_among(candidates, registry, digest, key):
        return valid
    reason = "no signature matches this digest and the key in signedBy" if candidates else "it has no signature"
    name = parse(reference)._replace(tag="", digest=digest)
    raise NotSigned(
        f"cannot verify {reference}: {reason}",
        where=digest,
        remedy=f"check the key with the publisher. To sign your own image or chart: cosign sign --key KEY {name}",
    )


def key_id(key: bytes) -> str:
    """Return a short name for a public key (DER)."""
    return hashlib.sha256(key).hexdigest()[:12]


def _candidates(registry: Registry, digest: str) -> Iterator[str]:
    """Yield the digests of the manifests that may contain a signature."""
    tag = digest.replace(":", "-")
    if manifest := _find(registry, f"{tag}.sig"):
        yield f"sha256:{hashlib.sha256(manifest).hexdigest()}"
    indices = [_find(registry, tag)]
    with suppress(NotServed):  # registries without this API refuse it with various codes
        indices.extend(registry.referrers(digest))
    for index in indices:
        with suppress(*MALFORMED):
            for entry in untrusted.document(index)["manifests"][:MAX_MANIFESTS]:
                # An index with a tag still lists the referrers that were deleted.
                if re.fullmatch("sha256:[0-9a-f]{64}", entry["digest"]) and _find(registry, entry["digest"]):
                    yield entry["digest"]


def _find(registry: Registry, tag: str) -> bytes:
    """Return the manifest or index of a tag or digest, or b"" if the registry has none."""
    try:
        return registry.fetch_tag(tag)
    except NotServed as refusal:
        if refusal.status != 404:
            raise
        return b""


def _valid_among(manifests: Sequence[str], registry: Registry, digest: str, key: bytes) -> dict[str, str]:
    return {kind: manifest for manifest in manifests for kind in _valid_formats(registry, manifest, digest, key)}


def _valid_formats(registry: Registry, manifest: str, digest: str, key: bytes) -> Iterator[str]:
    """Yield the media type of each layer in which the key signs the digest. Other signers' layers may be malformed."""
    limit = untrusted.LARGEST_DOCUMENT
    with suppress(*MALFORMED):
        document = untrusted.document(registry.fetch("manifests", manifest, limit).read_bytes())
        if "manifests" in document or any(layer["mediaType"] not in (_SIMPLE, _BUNDLE) for layer in document["layers"]):
            return  # nobody signs this manifest, so a registry could make it carry an image or a chart
        for layer in document["layers"]:
            if layer["size"] <= limit:
                content = registry.fetch("blobs", layer["digest"], limit).read_bytes()
                with suppress(InvalidSignature, *MALFORMED):
                    if digest in _signed_digests(layer, content, key):
                        yield layer["mediaType"]


def _signed_digests(layer: Json, content: bytes, key: bytes) -> list[str]:
    """Return the digests that a layer signs. Raises InvalidSignature."""
    if layer["mediaType"] == _SIMPLE:
        _verify(key, layer["annotations"]["dev.cosignproject.cosign/signature"], content)
        return [untrusted.document(content)["critical"]["image"]["docker-manifest-digest"]]
    envelope = untrusted.document(content)["dsseEnvelope"]
    payload = base64.b64decode(envelope["payload"])
    message = b"DSSEv1 %d %b %d %b" % (len(_STATEMENT), _STATEMENT, len(payload), payload)
    _verify(key, envelope["signatures"][0]["sig"], message)  # a bundle has exactly one signature
    statement = untrusted.document(payload)
    subjects = statement["subject"] if statement["predicateType"] == _PREDICATE else []
    return [f"sha256:{subject['digest']['sha256']}" for subject in subjects]


def _verify(key: bytes, signature: str, message: bytes) -> None:
    public_key = serialization.load_der_public_key(key)
    if isinstance(public_key, rsa.RSAPublicKey):
        public_key.verify(base64.b64decode(signature), message, padding.PKCS1v15(), hashes.SHA256())
    else:
        cast(ec.EllipticCurvePublicKey, public_key).verify(
            base64.b64decode(signature), message, ec.ECDSA(hashes.SHA256())
        )


def _index_of(bundle: Blob, build_host: BuildHost) -> Blob:
    """Write a list of referrers with one bundle into the cache. Upstream's list changes, and may not have a tag."""
    referrers = [{**bundle.descriptor, "artifactType": _BUNDLE}]
    path = build_host.cache.store([canonical_json({"schemaVersion": 2, "mediaType": INDEX, "manifests": referrers})])
    return Blob(INDEX, f"sha256:{path.name}", path.stat().st_size, path)
