"""An image in an archive is what its name says."""

import hashlib
import json
from pathlib import Path

import pytest

from nodebake.protocol.images.image_archive import is_container_image, read_archive
from nodebake.protocol.types import Json
from nodebake.protocol.untrusted import InvalidArchive
from tests.support.images.image_archives import LAYER, config_of, docker, oci, tar_of

OWN = json.loads(oci("a")["index.json"])["manifests"][0]["digest"]
OTHER = f"sha256:{'a' * 64}"
BANK = "r.example/bank"


def entry(digest: str, architecture: str = "amd64") -> Json:
    return {"digest": digest, "platform": {"os": "linux", "architecture": architecture}}


def named_after(**document: object) -> dict[str, bytes]:
    """Return an archive whose image has the digest of an additional document in its name."""
    content = json.dumps(document).encode()
    digest = hashlib.sha256(content).hexdigest()
    return {**oci(f"{BANK}@sha256:{digest}"), f"blobs/sha256/{digest}": content}


@pytest.mark.parametrize("files", [oci(f"{BANK}@{OWN}"), named_after(manifests=[entry(OTHER, "arm64"), entry(OWN)])])
def test_a_name_may_have_the_digest_of_the_manifest_or_its_index(files: dict[str, bytes], tmp_path: Path) -> None:
    [image] = read_archive(tar_of(tmp_path / "a.tar", files), ["amd64"]).images
    assert f"sha256:{image.digest}" == OWN


FORGERIES = {
    "no such blob": oci(f"{BANK}@{OTHER}"),
    "Docker's format": docker([f"{BANK}:1@{OTHER}"]),
    "another manifest": named_after(config={}, layers=[]),
    "another index": named_after(manifests=[entry(OTHER)]),
    "an entry that nodes do not choose": named_after(manifests=[entry(OTHER), entry(OWN)]),
    "another platform": named_after(manifests=[entry(OWN, "unknown")]),
    "both a manifest and an index": named_after(manifests=[entry(OWN)], config={}, layers=[]),
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_false_digest_is_refused(forgery: str, tmp_path: Path) -> None:
    with pytest.raises(InvalidArchive, match=f"{BANK}.* has the digest .*--preserve-digests"):
        read_archive(tar_of(tmp_path / "a.tar", FORGERIES[forgery]), ["amd64"])


@pytest.mark.parametrize(
    ("media_types", "diff_ids", "is_image"),
    [
        ([LAYER, "application/vnd.docker.image.rootfs.diff.tar.gzip"], 2, True),
        ([LAYER, "application/spdx+json"], 1, True),
        ([LAYER], 0, False),
        (["application/vnd.example.weights"], 0, False),
        (["application/vnd.example.weights"], 1, False),
    ],
)
def test_an_architecture_does_not_make_an_image(media_types: list[str], diff_ids: int, is_image: bool) -> None:
    manifest = {"layers": [{"mediaType": media_type} for media_type in media_types]}
    assert is_container_image(manifest, config_of("amd64", diff_ids)) == is_image
