"""Write small image archives in the formats of Docker and OCI."""

import hashlib
import io
import json
import tarfile
from pathlib import Path
from typing import Any

MANIFEST = "application/vnd.oci.image.manifest.v1+json"
INDEX = "application/vnd.oci.image.index.v1+json"
LAYER = "application/vnd.oci.image.layer.v1.tar"


def config_of(arch: str, layers: int = 1) -> dict[str, Any]:
    """Return the configuration of an image that no test unpacks."""
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{'0' * 64}"] * layers}
    return {"architecture": arch, "os": "linux", "rootfs": rootfs}


def tar_of(path: Path, members: dict[str, bytes], *extra: tarfile.TarInfo) -> Path:
    with tarfile.open(path, "w") as tar:
        for name, data in members.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
        for info in extra:
            tar.addfile(info)
    return path


def docker(tags: list[str], arch: str = "amd64") -> dict[str, bytes]:
    """Return the files of an archive that `docker save` writes."""
    config = json.dumps({"architecture": arch}).encode()
    manifest = [{"Config": "c.json", "RepoTags": tags, "Layers": ["l/layer.tar"]}]
    return {"c.json": config, "l/layer.tar": b"layer", "manifest.json": json.dumps(manifest).encode()}


def merged(*layouts: dict[str, bytes]) -> dict[str, bytes]:
    """Return one image layout with the entries of several."""
    entries = [entry for layout in layouts for entry in json.loads(layout["index.json"])["manifests"]]
    members = {name: data for layout in layouts for name, data in layout.items()}
    return {**members, "index.json": json.dumps({"manifests": entries}).encode()}


def directory_of(path: Path, members: dict[str, bytes]) -> Path:
    for name, data in members.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(data)
    return path


def oci(name: str, arch: str = "amd64", *, nested: bool = False, layer: bytes = b"layer") -> dict[str, bytes]:
    """Return the files of an archive that skopeo writes.

    nested: add an index that also lists an image outside the archive, as buildx does
    """
    members = {"oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}

    def blob(media_type: str, data: bytes) -> dict[str, Any]:
        digest = hashlib.sha256(data).hexdigest()
        members[f"blobs/sha256/{digest}"] = data
        return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": len(data)}

    config = blob("config", json.dumps(config_of(arch)).encode())
    top = blob(MANIFEST, json.dumps({"config": config, "layers": [blob(LAYER, layer)]}).encode())
    if nested:
        absent = {"mediaType": MANIFEST, "digest": "sha256:" + "0" * 64, "size": 1}
        top = blob(INDEX, json.dumps({"manifests": [absent, top]}).encode())
    annotations = {"org.opencontainers.image.ref.name": name}
    members["index.json"] = json.dumps({"manifests": [{**top, "annotations": annotations}]}).encode()
    return members
