"""A cluster that Nodebake 0.3.0 has installed and updated moves to the working tree, as the how-to page describes.

The machines run 0.3.0's own system image throughout, because a container cannot update its operating system.
"""

import json
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from nodebake.agent.controller.objects.server_side_apply import revision_of
from nodebake.protocol import paths
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.versions import NODEBAKE_VERSION
from tests.lab.applications.releases import CHARTS, Release, helm_charts
from tests.lab.backup import bank
from tests.lab.backup.lost_site import UPLOAD
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.operators import Operator, Procedure
from tests.lab.harness.scenario import (
    BOOT,
    Baker,
    etcdctl,
    install,
    run_steps,
    status,
    switched_on,
    wait_console,
    wait_healthy,
)
from tests.lab.harness.updates import carry, copy_tarball, on_workstation
from tests.support.applications import widgets
from tests.support.applications.charts import publish_helm
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import last_bundle
from tests.support.compatibility.previous_release import RELEASES
from tests.support.manual import runbook

OLD = RELEASES["0.3.0"]
CLUSTER = "lifecycle"
PAGE = "move-a-cluster-from-03-to-04"
WORKER = "worker-1"
BACKUPS = "/mnt/backups"
KEYS = (
    f"{paths.KUBERNETES_CA_KEY} {paths.KUBERNETES_PKI}/sa.key {paths.ENCRYPTION_CONFIGURATION} {paths.ETCD_BACKUP_KEY}"
)
KINDS = "crds,widgets,namespaces,persistentvolumes,persistentvolumeclaims,secrets,services,deployments,statefulsets"
NEW_ISO = "Nodebake 0.4 refuses ISOs of 0.3: install a new ISO"


@dataclass
class Site:
    """The running cluster, and what it had under 0.3.

    Attributes:
        upgrade: Replaces the build host's Nodebake with the working tree.
        old_media: The directory with the worker's first ISO, and with the tarball and the bundle of generation 2.
        disk: The device of the backup disk.
        state: The result of lasting_state() before the move.
    """

    lab: Lab
    bake: Baker
    upgrade: Callable[[], None]
    old_media: Path
    disk: str = ""
    state: dict[str, object] = field(default_factory=dict)
    generation_ids: set[str] = field(default_factory=set)

    @property
    def plane(self) -> Machine:
        return self.lab.machine("control-1")

    def do(self, number: int, machine: str = "control-1", **words: str) -> str:
        """Run the commands of one step of the page, and return their output."""
        step = runbook.steps(PAGE)[number - 1]
        output = Operator(self.lab, self.bake.project, has_plugin=True).do(Procedure(PAGE, words, {}, machine), step)
        print(machine, step.commands, output, sep="\n", flush=True)
        return output


def test_a_cluster_moves_from_0_3_and_keeps_its_data(bake: Baker, tmp_path: Path) -> None:
    assert [step.number for step in runbook.steps(PAGE) if step.commands] == [1, 2, 4, 6, 8, 9, 10, 11]
    publish_helm(bake.project, tmp_path / "mirror")
    with ExitStack() as old_version:
        old_version.enter_context(OLD.installed(bake.project))
        publish_helm(bake.project, tmp_path / "mirror")  # 0.3 has its own components.yaml
        build_with_0_3(bake, tmp_path)
        with switched_on(bake, CLUSTER) as lab:
            run_steps(
                Site(lab, bake, old_version.close, tmp_path),
                install_with_0_3,
                create_data,
                prepare_the_move,
                move_the_first_control_plane,
                move_the_other_machines,
                finish_the_move,
                refuse_the_rollback,
                back_up_the_claims,
                update_and_roll_back,
                refuse_an_old_iso,
            )


def build_with_0_3(bake: Baker, folder: Path) -> None:
    """Write the ISOs of generation 1, and the bundle of generation 2."""
    chart = shutil.copytree(CHARTS / "web", bake.project.clusters / "web")
    (chart / "crds").mkdir()
    (chart / "crds/widgets.yaml").write_text(json.dumps(widgets.definition(v1=widgets.NEW)))
    file = bake.write(
        CLUSTER,
        *bank.write(bake.project.clusters),
        helm_charts(bake.project.clusters, [web(bake, "installed")]),
        "addons: {networkPolicy: false}",
        f"kubernetes: {{etcd: {{backupTarget: {{path: {BACKUPS}}}}}}}",
    )
    bake.run(CLUSTER, "binaries", f"mirror={folder / 'mirror'}")
    bake.run(CLUSTER)
    output = bake.project.root / "build" / CLUSTER
    shutil.copyfile(output / f"seeds/{WORKER}.iso", folder / "old.iso")
    shutil.copyfile(output / f"nodes/{WORKER}.tar", folder / "old.tar")
    edit(file, "kubelet: {maxPods: 100}")
    set_message(bake, "updated by 0.3")
    bake.run(CLUSTER, "update", "since=1")
    shutil.copyfile(output / "update-2.tar", folder / "update-2.tar")


def web(bake: Baker, message: str) -> Release:
    return Release("web", str(bake.project.clusters / "web"), {"message": message})


def set_message(bake: Baker, message: str) -> None:
    helm_charts(bake.project.clusters, [web(bake, message)])  # rewrites the values file


def install_with_0_3(site: Site) -> None:
    """Install the cluster, and update it once, so that it has a rollout, a stored bundle and a rollback generation."""
    lab = site.lab
    install(lab)
    image = lab.folder / "backup-disk.img"
    lab.namespaces.run(["truncate", "--size=4G", image])
    lab.namespaces.run(["mkfs.ext4", "-q", image])
    lab.namespaces.run(["mount", "-o", "loop,X-mount.mkdir", image, lab.folder / "backup-disk"])
    site.disk = lab.namespaces.run(["findmnt", "-no", "SOURCE", lab.folder / "backup-disk"]).stdout.strip()
    for node in lab.cluster.control_planes:
        lab.machine(node.name).run("mount", "-o", "X-mount.mkdir", site.disk, BACKUPS)
    lab.wait(lambda: web(site.bake, "").answer(lab) == "installed", BOOT, "the release is installed")
    on_workstation(lab, f"kubectl nodebake update {site.old_media}/update-2.tar --yes --canary=1")
    assert set(versions(lab).values()) == {OLD.version}


def create_data(site: Site) -> None:
    """Add rows, a custom object and a Secret. A second claim gets a disk of its own, and leaves that disk empty."""
    lab = site.lab
    bank.create(lab)
    with bank.under_load(lab):
        checks.apply(lab, widgets.red_widget())
        lab.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")
    lab.machine(WORKER).run("mount -t tmpfs tmpfs /srv/data")
    use_the_empty_disk(lab)
    lab.wait(lambda: web(site.bake, "").answer(lab) == "updated by 0.3", BOOT, "the release is upgraded")
    site.state = lasting_state(site)
    head = json.loads(site.plane.read("/var/lib/nodebake/cluster-generation.json"))
    site.generation_ids = {head["generation"][1], *head["ancestors"]}
    shutil.copyfile(lab.admin_conf, lab.folder / "old-admin.conf")


def prepare_the_move(site: Site) -> None:
    lab = site.lab
    site.do(1)
    site.do(2, BACKUP="before-move.age")
    site.upgrade()
    edit(lab.cluster.file, "acknowledgedWarnings: [unmounted-backup-target]")  # the test mounts the disk by hand
    site.do(4)
    for name, machine in lab.machines.items():
        site.do(6, name)
        copy_tarball(machine, lab.build / f"nodes/{name}.tar", "/root/update")

    result = site.plane.run("nodebake", "update", carry(site.plane, last_bundle(lab.build)), check=False)
    assert result.returncode and "needs Nodebake 0.4.0" in result.stderr, result.stdout + result.stderr


def move_the_first_control_plane(site: Site) -> None:
    """Both versions have to work side by side, and 0.4 must not start an update yet."""
    lab = site.lab
    site.do(8, "control-1")

    result = site.plane.run("nodebake update reapply --yes", check=False, timeout=BOOT)

    assert result.returncode and "not all control planes have moved" in result.stderr, result.stdout + result.stderr
    assert set(versions(lab).values()) == {OLD.version, NODEBAKE_VERSION}
    lab.machine("control-2").run("systemctl restart kube-apiserver", timeout=BOOT)  # it reads the records of 0.3
    for machine in lab.machines.values():
        wait_healthy(machine)


def move_the_other_machines(site: Site) -> None:
    """One control plane loses its power as soon as it has committed to the move."""
    lab = site.lab
    interrupted = lab.machine("control-2")
    process = interrupted.start("nodebake", "apply", "/root/update")
    interrupted.run(f"until test -e {paths.PENDING_ARTIFACT}; do sleep 0.1; done", timeout=BOOT)
    interrupted.crash()
    process.communicate()
    interrupted.power_on()
    wait_healthy(interrupted)
    interrupted.run("mount", site.disk, BACKUPS)
    site.do(8, "control-3")
    site.do(8, WORKER)
    assert set(versions(lab).values()) == {NODEBAKE_VERSION}


def finish_the_move(site: Site) -> None:
    lab = site.lab
    plan = site.do(9, BUNDLE=str(last_bundle(lab.build)))

    assert "no rollback is possible" in plan and "offline" not in plan, plan
    lab.wait(lambda: positions(site) == {"at target"}, 120, "all machines are at the target")
    site.do(10)
    check_nothing_is_lost(site)
    assert len(checks.items(lab, "secrets", "--selector=owner=helm")) == 2, "the move creates no revision"
    assert web(site.bake, "").answer(lab) == "updated by 0.3"
    assert checks.get(lab, "widget", "one")["spec"] == widgets.red_widget()["spec"]
    assert revision_of(checks.get(lab, "crd", "widgets.shop.test")["metadata"]), "Nodebake now applies the definition"
    on_workstation(lab, "kubectl --kubeconfig=old-admin.conf get secret kept")
    newest = GenerationRecord.parse(site.plane.read(paths.GENERATION_RECORD)).newest
    assert newest and newest.generation.number == 3 and newest.lineage.ancestors == site.generation_ids
    use_the_empty_disk(lab)


def refuse_the_rollback(site: Site) -> None:
    lab = site.lab
    worker = lab.machine(WORKER)
    output = on_workstation(lab, "kubectl nodebake update rollback --yes", exit_code=1)
    assert "that move is one way" in output, output
    for machine in (site.plane, worker):
        result = machine.run("nodebake rollback", check=False, timeout=BOOT)
        assert result.returncode and "that move is one way" in result.stderr, result.stdout + result.stderr
    for words in (f"update {carry(site.plane, site.old_media / 'update-2.tar')}", "apply /root/update-2.tar"):
        result = site.plane.run(f"nodebake {words}", check=False, timeout=BOOT)
        assert result.returncode and "Nodebake 0.3 has built it" in result.stderr, result.stdout + result.stderr
    result = worker.run("nodebake", "apply", copy_tarball(worker, site.old_media / "old.tar"), check=False)
    assert result.returncode == ExitCode.REFUSED_GENERATION and "Nodebake 0.3 has built it" in result.stderr, result
    assert NEW_ISO in etcdctl(site.plane, "get /nodebake/finished")


def back_up_the_claims(site: Site) -> None:
    output = site.do(11) + on_workstation(site.lab, "kubectl nodebake backup check")
    assert f"{bank.CLAIM}: copy " in output and "is intact" in output, output
    site.plane.run(f"nodebake backup && {UPLOAD}", timeout=BOOT)
    assert "the newest upload is" in status(site.plane)["backup_target"]


def update_and_roll_back(site: Site) -> None:
    """An ordinary update of the machines and the release, and its rollback, delete nothing."""
    lab = site.lab
    set_message(site.bake, "updated by 0.4")
    edit(lab.cluster.file, "kubelet: {maxPods: 90}")
    site.bake.run(CLUSTER, "update", "since=3")
    bundle = last_bundle(lab.build)
    for words, message, max_pods in ((bundle, "updated by 0.4", 90), ("rollback", "updated by 0.3", 100)):
        output = on_workstation(lab, f"kubectl nodebake update {words} --yes --canary=1")
        assert "only machines" not in output and "only on the machines" not in output, output
        assert web(site.bake, "").answer(lab) == message
        checks.wait_max_pods(lab, WORKER, max_pods)
        check_nothing_is_lost(site)


def refuse_an_old_iso(site: Site) -> None:
    site.lab.machine(WORKER).crash()
    worker = site.lab.reinstall(WORKER)
    worker.insert(site.old_media / "old.iso")
    worker.power_on()
    wait_console(worker, NEW_ISO)
    print(worker.console[worker.console.index(NEW_ISO) - 200 :])
    worker.run(f"test ! -e {paths.NODE_JSON}")


def lasting_state(site: Site) -> dict[str, object]:
    """Return the keys' digests, the database's container and transactions, and the UIDs of objects."""
    lab = site.lab
    state: dict[str, object] = {
        "keys": site.plane.run(f"sha256sum {KEYS}").stdout,
        "transactions": bank.check(lab),
        "database": [container for container in checks.containers(lab) if container[0] == "bank-0"],
    }
    for item in checks.items(lab, KINDS, "--all-namespaces"):
        metadata = item["metadata"]
        if item.get("type") != "bootstrap.kubernetes.io/token":  # these expire
            state[f"{item['kind']} {metadata.get('namespace', '')}/{metadata['name']}"] = metadata["uid"]
    return state


def check_nothing_is_lost(site: Site) -> None:
    state = lasting_state(site)
    assert {name: state.get(name) for name in site.state} == site.state


def use_the_empty_disk(lab: Lab) -> None:
    checks.apply(lab, *workload.claim(lab.cluster.storage_classes[0]), workload.pod_with_claim("visitor", "true"))
    checks.wait_phase(lab, "visitor", "Succeeded", 120)
    lab.kubectl("delete", "pod", "visitor")


def versions(lab: Lab) -> dict[str, str]:
    outputs = {name: machine.run("nodebake --version").stdout for name, machine in lab.machines.items()}
    return {name: output.split()[1].removesuffix(",") for name, output in outputs.items()}


def positions(site: Site) -> set[str]:
    output = site.plane.run("nodebake status --cluster --json").stdout
    return {machine["position"] for machine in json.loads(output)["machines"]}
