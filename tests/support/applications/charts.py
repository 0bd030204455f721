"""Write small Helm charts, and images in a folder that `doit mirror=` can use."""

import gzip
import hashlib
import io
import json
import tarfile
from pathlib import Path

import yaml

from nodebake.builder.sources.components import load_components
from nodebake.builder.util.hashing import sha256_of
from nodebake.protocol.images.image_names import parse, server_of
from tests.conftest import Project
from tests.support import upstream
from tests.support.images.image_archives import INDEX, MANIFEST, config_of, tar_of

REMOTE_SCHEMA = {"values.schema.json": '{"properties": {"resources": {"$ref": "http://schemas.test/resources.json"}}}'}


def package(target: Path, *templates: str, version: str = "1.0.0", files: dict[str, str] | None = None) -> Path:
    """Write the packaged chart "app" with these templates and other files, and return its path."""
    files = {"Chart.yaml": f"{{apiVersion: v2, name: app, version: {version}}}", **(files or {})}
    files |= {f"templates/{number}.yaml": text for number, text in enumerate(templates)}
    with tarfile.open(target, "w:gz") as tar:
        for name, text in files.items():
            member = tarfile.TarInfo(f"app/{name}")
            member.size = len(text.encode())
            tar.addfile(member, io.BytesIO(text.encode()))
    return target


def job(name: str, image: str, annotations: str = "") -> str:
    """Return the manifest of a Job."""
    pod = f"{{restartPolicy: Never, containers: [{{name: main, image: '{image}'}}]}}"
    metadata = f"{{name: {name}, annotations: {{ {annotations} }} }}"
    return f"apiVersion: batch/v1\nkind: Job\nmetadata: {metadata}\nspec:\n  template:\n    spec: {pod}\n"


def upload(folder: Path, content: bytes, media_type: str) -> dict[str, object]:
    """Store a blob or manifest under its digest, and return its descriptor."""
    digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / digest).write_bytes(content)
    return {"mediaType": media_type, "digest": digest, "size": len(content)}


def publish_image(mirror: Path, reference: str, content: bytes = b"layer") -> str:
    """Point a tag to an image for amd64 whose layer has this content. Return the image's digest."""
    name = parse(reference)
    repository = mirror / server_of(name.registry) / "v2" / name.repository
    platform = json.dumps(config_of("amd64")).encode()
    config = upload(repository / "blobs", platform, "application/vnd.oci.image.config.v1+json")
    layer = upload(repository / "blobs", content, "application/vnd.oci.image.layer.v1.tar")
    manifest = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]}).encode()
    digest = upload(repository / "manifests", manifest, MANIFEST)["digest"]
    (repository / "manifests" / name.tag).write_bytes(manifest)
    return str(digest)


def publish_index(mirror: Path, reference: str, *platforms: str) -> str:
    """Point a tag to an index with an image for each platform, such as "amd64/v3". Return the index's digest."""
    name = parse(reference)
    repository = mirror / server_of(name.registry) / "v2" / name.repository
    entries = []
    for text in platforms:
        platform = dict(zip(("os", "architecture", "variant"), ("linux", *text.split("/")), strict=False))
        content = tar_of(mirror / "layer.tar", {"platform": text.encode()}).read_bytes()
        layer = upload(repository / "blobs", content, "application/vnd.oci.image.layer.v1.tar")
        settings = json.dumps({**platform, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}})
        config = upload(repository / "blobs", settings.encode(), "application/vnd.oci.image.config.v1+json")
        manifest = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]})
        entries.append({**upload(repository / "manifests", manifest.encode(), MANIFEST), "platform": platform})
    index = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries}).encode()
    (repository / "manifests" / name.tag).write_bytes(index)
    return str(upload(repository / "manifests", index, INDEX)["digest"])


def publish_helm(project: Project, mirror: Path) -> None:
    """Make the Helm of the tests the project's upstream release, so that nothing has to be compiled."""
    helm = load_components()["helm"]
    release = mirror / helm.fill(str(helm.release.url), arch="amd64").removeprefix("https://")
    release.parent.mkdir(parents=True, exist_ok=True)
    tar_of(mirror / "helm.tar", {"linux-amd64/helm": upstream.helm().read_bytes()})
    release.write_bytes(gzip.compress((mirror / "helm.tar").read_bytes(), 0, mtime=0))
    components = project.root / "recipes/nodebake/builder/sources/components.yaml"
    document = yaml.safe_load(components.read_text())
    document["helm"]["release"]["sha256"]["amd64"] = sha256_of(release)
    components.write_text(yaml.safe_dump(document, sort_keys=False))
