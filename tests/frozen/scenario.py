"""Let a release install, update and back up a small cluster in the lab, and copy what it has stored."""

import json
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

import pyrage

from nodebake.agent.host.files import write_atomic
from nodebake.protocol import paths
from nodebake.protocol.types import Json
from tests.frozen.samples import CLUSTER
from tests.lab import checks, workload
from tests.lab.lab import Lab
from tests.lab.lost_site import ADDED_IMAGE, MOUNT_POINT, UPLOAD
from tests.lab.machine import Machine
from tests.lab.previous_release import Release
from tests.lab.releases import CHARTS
from tests.lab.scenario import BOOT, Baker, etcdctl, install, switched_on, temporary_baker, wait_healthy
from tests.lab.updates import carry, on_workstation
from tests.support.charts import publish_helm
from tests.support.doit_runs import last_bundle

_KINDS = "configmaps,secrets,persistentvolumes,persistentvolumeclaims"
_STATE = "/etc/nodebake /etc/kubernetes /etc/etcd /var/lib/nodebake* /var/lib/etcd/member/record.json /run/nodebake-*"


def run(release: Release, folder: Path) -> None:
    """Write the directories site, cluster, target and one for each machine into a folder."""
    os.environ["XDG_DATA_HOME"] = str(folder / "keys")  # the test key does not belong in the home directory
    with temporary_baker(folder / "project") as bake, release.installed(bake.project):
        _build(bake)
        with switched_on(bake, CLUSTER) as lab:
            plane = lab.machine("control-1")
            install(lab)
            plane.run("mount", "-t", "tmpfs", "-o", "X-mount.mkdir", "tmpfs", MOUNT_POINT)
            _create_data(lab)
            on_workstation(lab, f"kubectl nodebake update {_build_update(release, bake)} --yes --canary=1")
            if release.version != "0.3.0":  # which has no copies of volumes
                _replace_data(lab)
            _back_up(lab)
            _copy_objects(checks.items(lab, _KINDS, "--all-namespaces"), folder / "cluster")
            _copy_files(plane, f"-C {MOUNT_POINT} .", folder / "target")
            for name, machine in lab.machines.items():
                _copy_files(machine, f"--exclude={paths.BLOBS} {_STATE} /srv/volumes", folder / name)
        _copy_site(bake, folder / "keys", folder / "site")


def _build(bake: Baker) -> None:
    root = bake.project.root
    publish_helm(bake.project, root / "mirror")
    shutil.copytree(CHARTS / "web", bake.project.clusters / "web")
    file = bake.write(CLUSTER)
    _write_inputs(file.parent, "installed")
    bake.run(CLUSTER, "binaries", f"mirror={root / 'mirror'}")
    bake.run(CLUSTER)


def _build_update(release: Release, bake: Baker) -> Path:
    """Change an object and a Helm value. Return the bundle."""
    _write_inputs(bake.project.clusters, "updated")
    bake.run(CLUSTER, "update", "since=1")
    build = bake.project.root / "build" / CLUSTER
    return build / "update-2.tar" if release.version == "0.3.0" else last_bundle(build)


def _write_inputs(folder: Path, message: str) -> None:
    metadata = {"name": "motd", "namespace": "default"}
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"message": message}}
    (folder / "objects.yaml").write_text(json.dumps(config_map))
    (folder / "values.yaml").write_text(f"message: {message}\n")


def _copy_site(bake: Baker, site_keys: Path, target: Path) -> None:
    """Copy the site with a plain store, the same store in its encrypted form, and the key of that form."""
    store = bake.project.clusters / f"{CLUSTER}.yaml.secrets"
    key = target / "identity"
    target.mkdir()
    key.touch(mode=0o600)
    if site_key := next(site_keys.rglob("*.key"), None):
        shutil.copyfile(site_key, key)
        shutil.copytree(store, target / "encrypted" / store.name)
        bake.run(CLUSTER, "decrypt")
        shutil.copytree(store.parent, target / "plain")
    else:  # before 0.5, a new store was plain
        key.write_text(f"{pyrage.x25519.Identity.generate()}\n")
        shutil.copytree(store.parent, target / "plain")
        bake.run(CLUSTER, "encrypt", f"key={key}")
        shutil.copytree(store, target / "encrypted" / store.name)


def _create_data(lab: Lab) -> None:
    plane = lab.machine("control-1")
    lab.wait(lambda: lab.kubectl("rollout", "status", "deployment/web"), BOOT, "the release is installed")
    lab.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")
    checks.apply(lab, *workload.claim(None))
    _write_note(lab, "saved")
    (lab.folder / "note").write_text("added\n")
    image = workload.write_image(lab.folder / "added.tar", ADDED_IMAGE, {"note": lab.folder / "note"})
    plane.run("nodebake", "images", "add", carry(plane, image))


def _write_note(lab: Lab, text: str) -> None:
    pod = workload.pod_with_claim("writer", f"echo {text} >/data/note")
    pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": "worker-1"}
    checks.apply(lab, pod)
    checks.wait_phase(lab, "writer", "Succeeded", BOOT)
    lab.kubectl("delete", "pod", "writer")


def _replace_data(lab: Lab) -> None:
    """Copy the claim, change it, and restore the copy. No scheduled run may copy the changed data."""
    plane = lab.machine("control-1")
    plane.run("systemctl stop nodebake-copies.timer nodebake-copies.service")
    plane.run("nodebake backup volumes", timeout=BOOT)
    _write_note(lab, "replaced")
    plane.run("nodebake restore default/data --yes", timeout=BOOT)
    plane.run("systemctl start nodebake-copies.timer")


def _back_up(lab: Lab) -> None:
    """Back up etcd without its old revisions and free pages, so that the file is small."""
    plane = lab.machine("control-1")
    [member] = json.loads(etcdctl(plane, "endpoint status --write-out=json"))
    etcdctl(plane, f"compact --physical {member['Status']['header']['revision']}")
    etcdctl(plane, "defrag")
    plane.run(f"nodebake backup && {UPLOAD}", timeout=BOOT)
    for machine in lab.machines.values():
        wait_healthy(machine)
    lab.wait(lambda: plane.run("! systemctl is-active nodebake-copies.service | grep activating"), BOOT, "no copy runs")


def _copy_objects(objects: Iterable[Json], target: Path) -> None:
    """Write each object to the file that has its URL path."""
    for item in objects:
        metadata = item["metadata"]
        namespace = f"namespaces/{metadata['namespace']}/" if "namespace" in metadata else ""
        write_atomic(target / f"api/v1/{namespace}{item['kind'].lower()}s/{metadata['name']}", json.dumps(item))


def _copy_files(machine: Machine, selection: str, target: Path) -> None:
    machine.run(f"tar -cf /root/state.tar --ignore-failed-read {selection} || test $? = 1", timeout=BOOT)
    shutil.unpack_archive(f"/proc/{machine.pid}/root/root/state.tar", target)
