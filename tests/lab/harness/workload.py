"""The test workload for a cluster: an image, pods, a Service and a volume claim."""

import hashlib
import io
import json
import subprocess
import tarfile
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

IMAGE = "lab.local/busybox:1"
PORT = 30080
STORAGE = "node-restriction.kubernetes.io/storage"


def archive(target: Path, name: str = IMAGE, extra_files: Mapping[str, Path] = {}) -> Path:
    """Write an OCI archive with Debian's static busybox, unless it exists. All test pods use this image.

    name: the image's reference; it is also in the configuration, so that each name gives a different digest
    extra_files: path in the image -> file on this host
    """
    if target.exists():
        return target
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["apt-get", "-q", "download", "busybox-static"], cwd=folder, check=True, capture_output=True)
        (package,) = Path(folder).glob("*.deb")
        subprocess.run(["dpkg-deb", "-x", package, folder], check=True)
        shell = Path(folder, "sh")
        shell.symlink_to("busybox")
        files = {"bin/busybox": next(Path(folder).glob("**/bin/busybox")), "bin/sh": shell, **extra_files}
        return write_image(target, name, files, Entrypoint=["/bin/busybox"])


def write_image(target: Path, name: str, files: Mapping[str, Path], **settings: object) -> Path:
    """Write an OCI archive of an image with one layer, and return its path.

    files: path in the image -> file, link or folder on this host
    settings: fields of the image's configuration, such as Entrypoint
    """
    layer = _tar({"tmp/": None}, files)
    config = _json(
        {
            "architecture": "amd64",
            "os": "linux",
            "config": {"Env": ["PATH=/bin", f"IMAGE={name}"], **settings},
            "rootfs": {"type": "layers", "diff_ids": [_digest(layer)]},
        }
    )
    kind = "application/vnd.oci.image"
    manifest = _json(
        {
            "schemaVersion": 2,
            "mediaType": f"{kind}.manifest.v1+json",
            "config": _descriptor(f"{kind}.config.v1+json", config),
            "layers": [_descriptor(f"{kind}.layer.v1.tar", layer)],
        }
    )
    top = _descriptor(f"{kind}.manifest.v1+json", manifest)
    index = {"schemaVersion": 2, "manifests": [{**top, "annotations": {"io.containerd.image.name": name}}]}
    blobs = {f"blobs/sha256/{_digest(blob)[7:]}": blob for blob in (config, manifest, layer)}
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(_tar({"oci-layout": b'{"imageLayoutVersion":"1.0.0"}', "index.json": _json(index), **blobs}))
    return target


def _tar(files: dict[str, bytes | None], copies: Mapping[str, Path] | None = None) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, data in files.items():
            info = tarfile.TarInfo(name.rstrip("/"))
            info.type, info.mode, info.size = (
                (tarfile.REGTYPE, 0o755, len(data)) if data is not None else (tarfile.DIRTYPE, 0o1777, 0)
            )
            tar.addfile(info, io.BytesIO(data or b""))
        for name, source in (copies or {}).items():
            tar.add(source, name, filter=_without_time)
    return out.getvalue()


def _without_time(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.mtime = 0
    return member


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def _descriptor(kind: str, data: bytes) -> dict[str, Any]:
    return {"mediaType": kind, "digest": _digest(data), "size": len(data)}


def _json(value: object) -> bytes:
    return json.dumps(value, sort_keys=True).encode()


# ---- objects

# Without the trap, the container's first process ignores SIGTERM, and systemd waits 90 seconds at each shutdown.
_SERVE = (
    "busybox mkdir -p /tmp/www && echo $NODE >/tmp/www/index.html && echo serving on $NODE || exit;"
    " trap exit TERM; busybox httpd -f -p 8080 -h /tmp/www & wait"
)


def pod(command: str, **fields: Any) -> dict[str, Any]:
    """Return a pod's spec with one container that runs a shell command. $NODE is the name of its node."""
    node = {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    mounts = fields.pop("mounts", [])
    container = {"name": "main", "image": IMAGE, "command": ["/bin/sh", "-c", command], "env": [node]}
    return {"containers": [{**container, "volumeMounts": mounts}], "terminationGracePeriodSeconds": 0, **fields}


def web() -> list[dict[str, Any]]:
    """Return a DaemonSet whose web servers answer with their node's name, and a Service with a NodePort."""
    labels = {"app": "web"}
    daemons = {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": "web"},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod(_SERVE)},
        },
    }
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "web"},
        "spec": {"type": "NodePort", "selector": labels, "ports": [{"port": 80, "targetPort": 8080, "nodePort": PORT}]},
    }
    return [daemons, service]


def web_deployment() -> list[dict[str, Any]]:
    """Return the objects of web(), with a Deployment of one pod instead of the DaemonSet."""
    daemons, service = web()
    return [daemons | {"kind": "Deployment"}, service]


def deployment_on_storage(value: str, replicas: int = 3) -> dict[str, Any]:
    """Return a Deployment whose pods select nodes with this storage label."""
    labels = {"app": "on-storage"}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "on-storage"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": pod("exec busybox sleep 100000", nodeSelector={STORAGE: value}),
            },
        },
    }


def claim(storage_class: str | None, name: str = "data") -> list[dict[str, Any]]:
    """Return a claim for a volume. storage_class: None for the default"""
    return [
        {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": name},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": storage_class,
                "resources": {"requests": {"storage": "1Gi"}},
            },
        }
    ]


def pod_with_claim(name: str, command: str, claim_name: str = "data") -> dict[str, Any]:
    """Return a pod that runs a command once, with the claimed volume at /data."""
    spec = pod(
        command,
        restartPolicy="Never",
        mounts=[{"name": "data", "mountPath": "/data"}],
        volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": claim_name}}],
    )
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
