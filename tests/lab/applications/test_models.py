"""Ship directories as image volumes, change one file of each, and roll back."""

import hashlib
import json
import os
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.model.resources import resource
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, report, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import on_workstation
from tests.support.builder.doit_runs import last_bundle, size_with_blobs

CLUSTER = "models"
MACHINE = "gpu-1"
BAKED = "models.internal/baked:1"  # every node has it from its first boot
PULLED = "models.internal/pulled:1"  # only the pool gets it, from the control planes
SHARD_BYTES = 10_000_000
FILES = (
    "baked/0.safetensors",
    "baked/1.safetensors",
    "baked/2.safetensors",
    "baked/tokenizer/vocabulary.json",
    "pulled/0.safetensors",
    "pulled/config.json",
)
CHANGED_FILES = ("baked/1.safetensors", "pulled/config.json")
REPLACED = "pods are replaced: Deployment default/server"


@dataclass(frozen=True)
class Site:
    """The lab, and what sha256sum prints for the files of both generations."""

    lab: Lab
    old: list[str]
    new: list[str]


def test_a_changed_file_of_a_model_reaches_its_pod_and_is_rolled_back(bake: Baker) -> None:
    folder = bake.project.clusters
    old = write_files(folder, FILES)
    write_cluster(bake)
    bake.run(CLUSTER)
    new = write_files(folder, CHANGED_FILES)
    bake.run(CLUSTER, "update", "since=1")
    with switched_on(bake, CLUSTER) as lab:
        size = size_with_blobs(last_bundle(lab.build))
        report(f"bundle for a file of {SHARD_BYTES} bytes: {size} bytes")
        assert SHARD_BYTES < size < SHARD_BYTES + 2_000_000
        run_steps(Site(lab, old, new), install_the_machine, update, roll_back)


def write_files(folder: Path, names: tuple[str, ...]) -> list[str]:
    """Give some files new content, which only their owner may read. Return the checksums of all files."""
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(os.urandom(SHARD_BYTES if name.endswith(".safetensors") else 100))
        (folder / name).chmod(0o600)
    return [f"{hashlib.sha256((folder / name).read_bytes()).hexdigest()}  {name}" for name in FILES]


def write_cluster(bake: Baker) -> None:
    spec = workload.pod(
        f"cd /models && busybox sha256sum {' '.join(FILES)} && exec busybox sleep 100000",
        securityContext={"runAsUser": 1000},
        mounts=[{"name": name, "mountPath": f"/models/{name}"} for name in ("baked", "pulled")],
        volumes=[
            {"name": "baked", "image": {"reference": BAKED}},
            {"name": "pulled", "image": {"reference": PULLED, "pullPolicy": "Always"}},
        ],
    )
    labels = {"app": "server"}
    template = {"metadata": {"labels": labels}, "spec": spec}
    server = resource("apps/v1", "Deployment", "server", namespace="default")
    server["spec"] = {"selector": {"matchLabels": labels}, "template": template}
    (bake.project.clusters / "server.json").write_text(json.dumps(server))
    images = ["busybox.tar", {"image": "baked", "name": BAKED}, {"image": "pulled", "name": PULLED, "pools": ["gpu"]}]
    bake.write(CLUSTER, f"images: {json.dumps(images)}", "extraObjects: [server.json]")


def install_the_machine(site: Site) -> None:
    install(site.lab)
    check_pod(site.lab, site.old, revision=1)


def update(site: Site) -> None:
    output = on_workstation(site.lab, f"kubectl nodebake update {last_bundle(site.lab.build)} --yes --timeout=180")
    assert "finished" in output and REPLACED in output, output
    assert f"new content under the same tag: {BAKED}" in output, output
    check_pod(site.lab, site.new, revision=2)


def roll_back(site: Site) -> None:
    output = on_workstation(site.lab, "kubectl nodebake update rollback --yes --timeout=180")
    assert "finished rolling back" in output and REPLACED in output, output
    check_pod(site.lab, site.old, revision=3)


def check_pod(lab: Lab, checksums: list[str], revision: int) -> None:
    """Assert what the only pod has read, and that each step has replaced the pod once."""
    [pod] = checks.wait_pods(lab, "app=server", 1, BOOT)

    def log() -> list[str]:
        lines = lab.kubectl("logs", pod["metadata"]["name"], check=False).stdout.splitlines()
        return lines if len(lines) == len(FILES) else []

    assert lab.wait(log, BOOT, "the pod has read all files") == checksums
    annotations = checks.get(lab, "deployment", "server")["metadata"]["annotations"]
    assert annotations["deployment.kubernetes.io/revision"] == str(revision)
    wait_healthy(lab.machine(MACHINE))
