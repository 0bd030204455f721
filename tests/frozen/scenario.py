"""Let a release install, update and back up a small cluster in the lab, and copy what it has stored."""

import json
import os
import re
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

from nodebake.agent.host.files import write_atomic
from nodebake.protocol import paths
from nodebake.protocol.types import Json
from nodebake.protocol.updates import receipt
from tests.frozen.samples import CLUSTER
from tests.lab.applications.releases import CHARTS
from tests.lab.backup.lost_site import ADDED_IMAGE, MOUNT_POINT, UPLOAD
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import BOOT, Baker, etcdctl, install, switched_on, temporary_baker, wait_healthy
from tests.lab.harness.updates import carry, on_workstation
from tests.support.applications.charts import publish_helm
from tests.support.builder.doit_runs import last_bundle
from tests.support.compatibility.previous_release import Release

_KINDS = "nodes,configmaps,secrets,persistentvolumes,persistentvolumeclaims"
_STATE = "/etc/nodebake /etc/kubernetes /etc/etcd /var/lib/nodebake* /var/lib/etcd/member/record.json /run/nodebake-*"
_CLAIMS = ("default/data", "default/deleted", "default/held", "shop/data")
_STOP_COPIES = "systemctl stop nodebake-copies.timer nodebake-copies.service"
_NO_COPY_RUNS = "! systemctl is-active nodebake-copies.service | grep activating"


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
            _update(lab, bake)
            _replace_data(lab)
            _delete_a_claim(lab)
            _back_up(lab)
            # Last, because held volumes make the machines unhealthy.
            _interrupt_restore(lab, "default/held", "default/held", r"whole\.[0-9]+\.[0-9a-f]{8}/.*")
            _interrupt_restore(lab, "namespace shop", "shop/data", r"whole\.[0-9]+\./.*")
            _wait_until_listed(lab, "default_held")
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


def _update(lab: Lab, bake: Baker) -> None:
    """Change an object and a Helm value, which makes the update clone the claims. Record the site's receipt."""
    _write_inputs(bake.project.clusters, "updated")
    bake.run(CLUSTER, "update", "since=1")
    on_workstation(lab, f"kubectl nodebake update {last_bundle(lab.build)} --yes --canary=1")
    bake.run(CLUSTER, "update")


def _write_inputs(folder: Path, message: str) -> None:
    metadata = {"name": "motd", "namespace": "default"}
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"message": message}}
    (folder / "objects.yaml").write_text(json.dumps(config_map))
    (folder / "values.yaml").write_text(f"message: {message}\n")


def _copy_site(bake: Baker, site_keys: Path, target: Path) -> None:
    """Copy the site with a plain store, the same store in its encrypted form, the key of that form, and the receipt."""
    store = bake.project.clusters / f"{CLUSTER}.yaml.secrets"
    key = target / "identity"
    target.mkdir()
    key.touch(mode=0o600)
    shutil.copyfile(next(site_keys.rglob("*.key")), key)
    shutil.copy(bake.project.root / "build/updates" / receipt.file_name(CLUSTER), target)
    bake.run(CLUSTER, "decrypt")
    shutil.copytree(store.parent, target / "plain")
    bake.run(CLUSTER, "encrypt", f"key={key}")
    shutil.copytree(store, target / "encrypted" / store.name)
    shutil.copy(store.with_name(f"{CLUSTER}.history"), target / "encrypted")  # it names the store's new revision


def _create_data(lab: Lab) -> None:
    plane = lab.machine("control-1")
    lab.wait(lambda: lab.kubectl("rollout", "status", "deployment/web"), BOOT, "the release is installed")
    lab.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")
    plane.run(_STOP_COPIES)  # a restore of the namespace would choose a restore point that has the writing pod
    lab.kubectl("create", "namespace", "shop")
    for name in _CLAIMS:
        _write_note(lab, name, "saved")
    plane.run("systemctl start nodebake-copies.timer")
    (lab.folder / "note").write_text("added\n")
    image = workload.write_image(lab.folder / "added.tar", ADDED_IMAGE, {"note": lab.folder / "note"})
    plane.run("nodebake", "images", "add", carry(plane, image))


def _write_note(lab: Lab, name: str, text: str) -> None:
    """Write a file into the claim NAMESPACE/CLAIM on the worker. Create the claim if it is missing."""
    namespace, _, claim_name = name.partition("/")
    [claim] = workload.claim(None, claim_name)
    del claim["spec"]["storageClassName"]  # the API server sets the default, which cannot change afterwards
    pod = workload.pod_with_claim("writer", f"echo {text} >/data/note", claim_name)
    pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": "worker-1"}
    claim["metadata"]["namespace"] = pod["metadata"]["namespace"] = namespace
    checks.apply(lab, claim, pod)
    succeeded = ("wait", "pod/writer", "--for=jsonpath={.status.phase}=Succeeded", f"--timeout={BOOT}s")
    lab.kubectl(*succeeded, f"--namespace={namespace}", timeout=BOOT)
    lab.kubectl("delete", "pod/writer", f"--namespace={namespace}")


def _replace_data(lab: Lab) -> None:
    """Copy the claims, change one, and restore its copy. No scheduled run may copy the changed data."""
    plane = lab.machine("control-1")
    paired = f"test -s {MOUNT_POINT}/{CLUSTER}/paired-plan && {_NO_COPY_RUNS}"
    plane.wait(lambda: plane.run(paired), BOOT, "the backup after the update has ended")
    plane.run(_STOP_COPIES)
    plane.run("nodebake backup volumes", timeout=BOOT)
    _write_note(lab, "default/data", "replaced")
    plane.run("nodebake restore default/data --yes", timeout=BOOT)


def _delete_a_claim(lab: Lab) -> None:
    """Delete a claim, and let a scheduled run verify its last copy."""
    lab.kubectl("delete", "pvc/deleted")
    _wait_until_listed(lab, "default_deleted", "deleted-")
    lab.machine("control-1").run("systemctl start nodebake-copies.timer nodebake-copies.service", timeout=BOOT)


def _wait_until_listed(lab: Lab, volume: str, kind: str = "replaced-") -> None:
    """Wait until the worker has measured set-aside data of the volume whose name ends so, and has published that."""

    def is_listed() -> bool:
        annotations = checks.get(lab, "node/worker-1")["metadata"]["annotations"]
        entries = json.loads(annotations["nodebake.local/set-aside"])["entries"]
        return any(
            item["volume"].endswith(volume) and item["name"].startswith(kind) and item["size"] for item in entries
        )

    lab.wait(is_listed, BOOT, f"the worker lists the set-aside data of {volume}")


def _interrupt_restore(lab: Lab, subject: str, name: str, record: str) -> None:
    """Change a claim, start `nodebake restore SUBJECT`, and kill it when the volume's swap record matches a pattern."""
    plane = lab.machine("control-1")
    plane.run(_STOP_COPIES)
    _write_note(lab, name, "replaced")
    works = Path(f"/proc/{lab.machine('worker-1').pid}/root/srv/volumes/claims/.nodebake")
    plane.run(f"systemd-run --unit=frozen-restore --collect {paths.NODEBAKE} restore {subject} --yes")
    deadline = time.monotonic() + BOOT
    pattern = f"pvc-*_{name.replace('/', '_')}/swap"
    while not any(re.fullmatch(record, str(link.readlink())) for link in works.glob(pattern)):
        assert time.monotonic() < deadline, plane.run("journalctl --unit=frozen-restore").stdout
        time.sleep(0.01)
    plane.run("systemctl kill --signal=KILL frozen-restore")
    lab.wait(lambda: not checks.items(lab, "jobs", "--namespace=kube-system"), BOOT, "the restore's pods have ended")
    assert any(re.fullmatch(record, str(link.readlink())) for link in works.glob(pattern)), "the restore has gone on"


def _back_up(lab: Lab) -> None:
    """Replace the backups since the update with one that has no old revisions and free pages, to save space."""
    plane = lab.machine("control-1")
    folders = f"{paths.ETCD_BACKUPS} {MOUNT_POINT}/{CLUSTER}/control-1"
    plane.run(f"find {folders} -name '*.db.gz.age*' ! -name '*-before-update*' -delete")
    [member] = json.loads(etcdctl(plane, "endpoint status --write-out=json"))
    etcdctl(plane, f"compact --physical {member['Status']['header']['revision']}")
    etcdctl(plane, "defrag")
    plane.run(f"nodebake backup && {UPLOAD}", timeout=BOOT)
    for machine in lab.machines.values():
        wait_healthy(machine)
    lab.wait(lambda: plane.run(_NO_COPY_RUNS), BOOT, "no copy runs")


def _copy_objects(objects: Iterable[Json], target: Path) -> None:
    """Write each object to the file that has its URL path."""
    for item in objects:
        metadata = item["metadata"]
        namespace = f"namespaces/{metadata['namespace']}/" if "namespace" in metadata else ""
        write_atomic(target / f"api/v1/{namespace}{item['kind'].lower()}s/{metadata['name']}", json.dumps(item))


def _copy_files(machine: Machine, selection: str, target: Path) -> None:
    machine.run(f"tar -cf /root/state.tar --ignore-failed-read {selection} || test $? = 1", timeout=BOOT)
    shutil.unpack_archive(f"/proc/{machine.pid}/root/root/state.tar", target, filter="fully_trusted")  # keeps links
