"""Update a control plane with a model, and then install a GPU worker with its own Linux from its older thin seed."""

import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from textwrap import dedent

import pytest
import yaml

from nodebake.builder.model.resources import resource
from nodebake.protocol import paths
from nodebake.protocol.images.image_names import containerd_name
from tests.lab.applications import nvidia
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import (
    BOOT,
    CLUSTERS,
    Baker,
    Debian13,
    install,
    report,
    run_steps,
    switched_on,
    wait_healthy,
)
from tests.support import upstream
from tests.support.applications.charts import publish_helm
from tests.support.builder.doit_runs import last_bundle
from tests.support.manual import runbook

CLUSTER = "gpu"
CONTROL_PLANE = "control-1"
WORKER = "gpu-1"
MODEL = "lab.local/model:1"
MODEL_BYTES = 150_000_000
PAGE = runbook.section("use-nvidia-gpus")
KEYS, VALUES, POD = map(dedent, re.findall(r"(?s)```yaml\n(.*?) *```", PAGE))
_, CHECK = map(dedent, re.findall(r"(?s)```sh\n(.*?) *```", PAGE))


@pytest.mark.needs("gcc")
def test_a_gpu_worker_with_its_own_linux_catches_up_with_a_model(bake: Baker, tmp_path: Path) -> None:
    build_both_generations(bake)
    driver = nvidia.driver(tmp_path / "driver")
    with switched_on(bake, CLUSTER, other_kinds={WORKER: Debian13}) as lab:
        disk = lab.folder / WORKER / "disk"
        lab.namespaces.run(["cp", "--archive", driver / "usr", disk])
        lab.namespaces.run(["chroot", disk, "/sbin/ldconfig"])
        run_steps(
            lab, install_the_control_plane, update_with_the_model, install_the_worker, use_the_gpu, mount_the_model
        )


def build_both_generations(bake: Baker) -> None:
    """Build the page's cluster with local images and charts. The update only adds the model, and leaves all ISOs."""
    files = bake.project.clusters
    keys = yaml.safe_load(KEYS)
    keys["nodes"] += yaml.safe_load((CLUSTERS / f"{CLUSTER}.yaml").read_text())["nodes"]
    [chart] = keys["helmCharts"]
    del chart["repo"]
    assert chart.pop("version") == yaml.safe_load((upstream.nvidia_chart() / "Chart.yaml").read_text())["version"]
    shutil.copytree(upstream.nvidia_chart(), files / chart["chart"])
    (files / chart["valuesFile"]).write_text(VALUES)
    nvidia.plugin_image(files / "plugin.tar")
    nvidia.workload_image(files / "check.tar", containerd_name(keys["images"][0]))
    keys["images"] = ["busybox.tar", "plugin.tar", "check.tar"]
    mirror = bake.project.root / "mirror"
    publish_helm(bake.project, mirror)
    bake.write(CLUSTER, yaml.safe_dump(keys))
    bake.run(CLUSTER, "binaries", f"mirror={mirror}")
    print(bake.run(CLUSTER))

    build = bake.project.root / "build" / CLUSTER
    isos = [*build.glob("seeds/*.iso"), build / "payloads/payloads.iso", build / "boot-amd64/boot.iso"]
    written = [iso.stat().st_mtime_ns for iso in isos]
    (files / "model").mkdir()
    (files / "model/weights").write_bytes(os.urandom(MODEL_BYTES))
    keys["images"].append({"image": "model", "name": MODEL})
    bake.write(CLUSTER, yaml.safe_dump(keys))
    output = bake.run(CLUSTER, "update", "since=1")
    print(output)
    assert "No machine needs a new ISO" in output and "FREE FOR AN UPDATE" in output
    assert [iso.stat().st_mtime_ns for iso in isos] == written
    assert not re.search(r"seeds/|payloads\.iso|boot\.iso", (build / "SHA256SUMS").read_text())


def install_the_control_plane(lab: Lab) -> None:
    lab.machine(CONTROL_PLANE).insert(lab.payload_volume)
    install(lab, CONTROL_PLANE)
    wait_healthy(lab.machine(CONTROL_PLANE))


def update_with_the_model(lab: Lab) -> None:
    plane = lab.machine(CONTROL_PLANE)
    usage = [used_bytes(plane)]
    with ThreadPoolExecutor() as pool:
        script = f"kubectl nodebake update {last_bundle(lab.build)} --yes --canary=10"
        update = pool.submit(updates.on_workstation, lab, script)
        while not wait([update], timeout=0.5).done:
            usage.append(used_bytes(plane))
        update.result()
    copies = (max(usage) - usage[0]) / MODEL_BYTES
    report(f"the update took {copies:.2f} times the model's size on the control plane")
    assert 2.5 < copies < 3.1  # the update also frees the second copies of the images from payloads.iso
    plane.run("nodebake update abort")  # otherwise the finished rollout could update the worker


def used_bytes(machine: Machine) -> int:
    """Return the size of all directories that get a copy of an image. du counts a file with two names once."""
    folders = ("/var/tmp", paths.CONTENT_STORE, paths.BLOBS, paths.CONTAINERD_DATA)  # noqa: S108
    return int(machine.run("du", "--bytes", "--summarize", "--total", *folders, check=False).stdout.split()[-2])


def install_the_worker(lab: Lab) -> None:
    """The control plane still has the payload that the old seed names."""
    install(lab, WORKER)
    worker = lab.machine(WORKER)
    wait_healthy(worker)
    assert "this machine is behind" in worker.journal
    assert updates.releases(lab) == updates.built_releases(lab)
    worker.wait(lambda: worker.run(f"{paths.PROGRAMS}/crictl inspecti {MODEL}"), BOOT, "containerd has the model")


def use_the_gpu(lab: Lab) -> None:
    (lab.folder / "gpu-check.yaml").write_text(POD)
    assert "\nGPU 0: Stand-in\n" in updates.on_workstation(lab, CHECK)
    [read_log] = re.findall(r"`(kubectl .* logs .*)`", PAGE)
    assert "Registered device plugin" in updates.on_workstation(lab, read_log)


def mount_the_model(lab: Lab) -> None:
    """This pod requests no GPU, so it must get no part of the driver."""
    spec = workload.pod(
        "busybox find /dev /usr -name '*nvidia*'; busybox stat -c 'size %s' /model/weights",
        nodeName=WORKER,
        restartPolicy="Never",
        mounts=[{"name": "model", "mountPath": "/model"}],
        volumes=[{"name": "model", "image": {"reference": MODEL}}],
    )
    checks.apply(lab, resource("v1", "Pod", "without-gpu", spec=spec))
    checks.wait_phase(lab, "without-gpu", "Succeeded")
    log = lab.kubectl("logs", "without-gpu").stdout
    assert f"size {MODEL_BYTES}" in log and "nvidia" not in log, log
    checks.check_nothing_was_sent_outside(lab)
