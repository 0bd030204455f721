"""One cluster's whole life, under a write load. The previous release installs it, and the working tree updates it."""

import json
import re
import shutil
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from nodebake.protocol import paths
from nodebake.protocol.artifacts import archive
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.updates import update_round
from nodebake.protocol.updates.target import Position
from nodebake.protocol.versions import NODEBAKE_VERSION
from tests.conftest import Project
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.ledger import Ledger
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, Baker, etcdctl, power_on, report, switched_on, wait_settled
from tests.lab.harness.updates import (
    BUNDLE,
    WHOLE,
    agent_version,
    assert_refused,
    build,
    built_releases,
    carry,
    change_payloads,
    copy_tarball,
    invocations,
    releases,
    restarted_since,
)
from tests.support.builder.doit_runs import last_bundle
from tests.support.compatibility.previous_release import PREVIOUS

CONTROL_PLANES = ("control-1", "control-2", "control-3")
WORKER = "worker-1"
BROKEN_KUBELET = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nmaxPods: many\n"


@dataclass(frozen=True)
class Site:
    """A running cluster, the project that has built it, and the client that writes to it."""

    lab: Lab
    project: Project
    ledger: Ledger


@pytest.mark.timeout(5400)  # seconds; three times its usual time, so that a slow host does not fail the test
def test_a_cluster_lives_its_life_and_loses_no_write(bake: Baker) -> None:
    with PREVIOUS.installed(bake.project):
        bake("lifecycle")
    with switched_on(bake, "lifecycle") as lab:
        site = Site(lab, bake.project, Ledger(lab))
        for stage in (
            install,
            update,
            restore_the_updates_backup,
            roll_back,
            update_again,
            refuse_a_fork,
            fail_an_update,
            replace_a_disk,
            restore_a_backup,
            cut_the_power,
        ):
            started = time.monotonic()
            stage(site)
            wait_healthy(lab)
            writes = site.ledger.check()
            report(f"{stage.__name__}: {time.monotonic() - started:.0f} s; {writes} writes so far, none lost")
        checks.check_nothing_was_sent_outside(lab)


def install(site: Site) -> None:
    """Switch all machines on. Pods, Services, DNS and a volume must work."""
    shutil.copyfile(site.lab.build / "seeds/control-1.iso", site.lab.folder / "first.iso")
    copy_site(site.lab, site.lab.cluster.file.parent, site.lab.folder / "stale")
    wait_settled(site.lab, power_on(site.lab))
    assert agent_versions(site.lab) == {PREVIOUS.version}


def update(site: Site) -> None:
    """Bring this version and a new setting to all machines. All daemons restart, but no container may."""
    lab = site.lab
    old_releases = releases(lab)
    containers = web_containers(lab)
    old_blobs = payload_blobs(lab)
    change_payloads(site.project)
    plane = lab.machine("control-1")
    bundle = carry(plane, build(lab, site.project, "kubelet: {maxPods: 90}"))
    with last_bundle(lab.build).open("rb") as file:
        included = {part.digest for part in update_round.parse(archive.read_manifest(file)).included}
    assert included & payload_blobs(lab) == payload_blobs(lab) - old_blobs, "the bundle has only the changed layers"

    result = plane.run(f"nodebake update {bundle} --yes --canary=10", check=False, timeout=WHOLE)

    assert result.returncode == 0, result.stdout + result.stderr
    assert activated_machines(result.stdout) == [*CONTROL_PLANES, WORKER], result.stdout
    assert "Wrote the receipt" in result.stdout, result.stdout
    assert releases(lab) == built_releases(lab)
    assert agent_versions(lab) == {NODEBAKE_VERSION}
    assert set(old_releases.values()).isdisjoint(releases(lab).values())
    lab.wait(lambda: max_pods(lab) == {"90"}, 60, "every Node reports the new setting")
    assert web_containers(lab) == containers


def restore_the_updates_backup(site: Site) -> None:
    """Restore the backup that the update has taken at its start, and reapply, as the manual says."""
    lab = site.lab
    plane = lab.machine("control-1")
    containers = web_containers(lab)
    daemons = invocations(lab)
    [backup] = plane.run(f"ls {paths.ETCD_BACKUPS}/*-before-update*").stdout.split()
    before_backup = int(plane.run("stat", "--format=%Y", BUNDLE).stdout)
    lab.kubectl("create", "secret", "generic", "after-update")
    answer = f"{plane.read(paths.ETCD_JOINED_CLUSTER).strip()}\ny"

    by_hand = dict.fromkeys((1, 2, 4, 5))
    Operator(lab, site.project).follow("restore-etcd-from-a-backup", plane.name, by_hand, FILE=backup, ANSWER=answer)

    site.ledger.rewind(before_backup, time.time())
    api_servers = {(name, "kube-apiserver") for name in CONTROL_PLANES}
    lab.wait(lambda: restarted_since(lab, daemons) >= api_servers, BOOT, "the API servers restart")
    wait_healthy(lab)
    assert "after-update" not in lab.kubectl("get", "secrets").stdout
    assert "etcd was restored" in plane.run("nodebake status --json", check=False).stdout

    result = plane.run("nodebake update reapply --yes", check=False, timeout=WHOLE)

    assert result.returncode == 0 and not activated_machines(result.stdout), result.stdout + result.stderr
    assert "etcd was restored" not in plane.run("nodebake status --json", check=False).stdout
    assert releases(lab) == built_releases(lab)
    assert web_containers(lab) == containers


def roll_back(site: Site) -> None:
    """Return to the first generation, which no bundle has. The previous release must read what this one has stored."""
    lab = site.lab
    containers = web_containers(lab)

    result = lab.machine("control-1").run("nodebake update rollback --yes --canary=10", check=False, timeout=WHOLE)

    assert result.returncode == 0, result.stdout + result.stderr
    assert "only machines" not in result.stdout, result.stdout
    assert set(releases(lab).values()).isdisjoint(built_releases(lab).values())
    assert agent_versions(lab) == {PREVIOUS.version}, result.stdout
    lab.wait(lambda: max_pods(lab) == {str(lab.cluster.max_pods)}, 60, "every Node reports the old setting")
    assert web_containers(lab) == containers


def update_again(site: Site) -> None:
    """Bring the withdrawn bundle again, this time with the plug-in."""
    lab = site.lab
    command = lab.workstation(f"kubectl nodebake update {last_bundle(lab.build)} --yes --canary=10")

    result = lab.namespaces.run(command, check=False, stdin="", timeout=WHOLE)

    assert result.returncode == 0, result.stdout + result.stderr
    assert releases(lab) == built_releases(lab), result.stdout
    lab.wait(lambda: max_pods(lab) == {"90"}, 60, "every Node reports the new setting")
    lab.wait(lambda: positions(lab) == {Position.AT_TARGET}, 120, "all machines are at the target")


def refuse_a_fork(site: Site) -> None:
    """Build from the site's files as they were before the update. The cluster must refuse that build."""
    lab = site.lab
    folder = lab.cluster.file.parent
    copy_site(lab, folder, lab.folder / "current")
    copy_site(lab, lab.folder / "stale", folder)
    bundle = build(lab, site.project, "kubelet: {maxPods: 80}", isos=[WORKER])
    plane = lab.machine("control-3")

    assert_refused(plane, f"{carry(plane, bundle)} --yes", "it is a fork")
    worker = lab.machine(WORKER)
    media = copy_tarball(worker, lab.build / f"nodes/{WORKER}.tar")
    result = worker.run("nodebake", "apply", media, check=False, timeout=BOOT)

    assert result.returncode == ExitCode.REFUSED_GENERATION and "git pull" in result.stderr, result.stderr
    assert max_pods(lab) == {"90"}
    worker.run("rm", "-r", media)
    copy_site(lab, lab.folder / "current", folder)


def copy_site(lab: Lab, source: Path, target: Path) -> None:
    """Copy the files that a site commits: cluster file, ID, history, lock file and secret store."""
    target.mkdir(exist_ok=True)
    for path in source.glob(f"{lab.cluster.file.stem}.*"):
        if path.is_dir():
            shutil.rmtree(target / path.name, ignore_errors=True)
            shutil.copytree(path, target / path.name)
        else:
            shutil.copy(path, target)


def fail_an_update(site: Site) -> None:
    """Bring a kubelet configuration that cannot work. The worker must roll back, and the rollout must pause."""
    lab = site.lab
    old_releases = releases(lab)
    containers = web_containers(lab)
    on_machine = "etc/kubernetes/kubelet.conf.d/50-broken.conf"
    broken = site.project.root / "overlays/load-balancer" / on_machine  # a layer that control planes do not have
    broken.parent.mkdir(parents=True)
    broken.write_text(BROKEN_KUBELET)
    plane = lab.machine("control-2")
    bundle = carry(plane, build(lab, site.project, isos=CONTROL_PLANES))  # restore_a_backup() installs these ISOs
    broken.unlink()

    result = plane.run(f"nodebake update {bundle} --yes --timeout=45", check=False, timeout=WHOLE)

    assert result.returncode == 1, result.stdout + result.stderr
    assert f"built with Nodebake {NODEBAKE_VERSION}" in result.stdout, result.stdout
    assert re.search(f"paused at {WORKER}: .*kubelet.* was rolled back", result.stdout), result.stdout
    assert activated_machines(result.stdout)[-1] == WORKER, result.stdout
    assert releases(lab) == old_releases
    lab.machine(WORKER).run(f"test ! -e /{on_machine}")
    assert web_containers(lab) == containers


def replace_a_disk(site: Site) -> None:
    """Give a control plane an empty disk. With the previous release's ISO alone, it must catch up and vote."""
    lab = site.lab
    old_members = voting_members(lab)
    lab.machine("control-1").crash()
    plane = lab.reinstall("control-1")
    plane.insert(lab.folder / "first.iso")
    plane.power_on()

    lab.wait(lambda: releases(lab)["control-1"] == releases(lab)["control-2"], BOOT, "control-1 has the new payload")
    plane.wait(partial(plane.run, "nodebake status >&2"), BOOT, "the machine is healthy")

    assert "this machine is behind" in plane.run("journalctl -u nodebake-update").stdout
    assert agent_versions(lab) == {NODEBAKE_VERSION}
    lab.wait(lambda: len(voting_members(lab)) == 3, 60, "three members of etcd vote")
    assert len(voting_members(lab) - old_members) == 1


def restore_a_backup(site: Site) -> None:
    """Make a backup, lose the disks of all control planes, and restore the backup as the manual says."""
    lab = site.lab
    operator = Operator(lab, site.project)
    containers = web_containers(lab)
    lab.kubectl("create", "secret", "generic", "before-backup", "--from-literal=key=value")
    backup_started = time.time()
    output = operator.follow("back-up-etcd", "control-2", by_hand={2: None})
    [backup] = re.findall(r"/\S+\.age", output)
    copy = shutil.copyfile(f"/proc/{lab.machine('control-2').pid}/root{backup}", lab.folder / "backup.age")
    lab.kubectl("create", "secret", "generic", "after-backup")
    for name in CONTROL_PLANES:
        lab.machine(name).crash()
    for name in CONTROL_PLANES:
        lab.reinstall(name).power_on()
    plane = lab.machine("control-3")
    plane.wait(lambda: "no member has data" in plane.console, BOOT, "the console asks for a backup")
    # The writes end with the old disks. Any write that is acknowledged from now on must be kept.
    site.ledger.rewind(backup_started, time.time())

    by_hand = dict.fromkeys((1, 2, 4, 5))
    operator.follow("restore-etcd-from-a-backup", plane.name, by_hand, FILE=carry(plane, copy))

    checks.wait_installed(lab, BOOT)
    lab.wait(lambda: len(voting_members(lab)) == 3, 60, "three members of etcd vote")
    secrets = lab.wait(lambda: checks.items(lab, "secrets"), 60, "the API server lists Secrets")
    assert {secret["metadata"]["name"]: secret["data"] for secret in secrets} == {"before-backup": {"key": "dmFsdWU="}}
    assert web_containers(lab) == containers
    cluster_uid = checks.get(lab, "namespace", "kube-system")["metadata"]["uid"]
    assert lab.machine(WORKER).read(paths.JOINED_CLUSTER) == cluster_uid, "the worker knows its cluster"


def cut_the_power(site: Site) -> None:
    """Cut the power of all machines. Afterwards the Service must answer, and a new pod must find the volume's data."""
    lab = site.lab
    old_releases = releases(lab)
    for machine in lab.machines.values():
        machine.crash()

    checks.wait_ready(lab, BOOT, None, power_on(lab))

    wait_healthy(lab)
    assert releases(lab) == old_releases
    address = checks.get(lab, "service", "web")["spec"]["clusterIP"]
    checks.wait_machine_reaches(lab, "control-1", f"http://{address}/", [WORKER])
    checks.apply(lab, workload.pod_with_claim("after-power-cut", "busybox cat /data/file"))
    checks.wait_phase(lab, "after-power-cut", "Succeeded", 120)
    assert lab.kubectl("logs", "after-power-cut").stdout == "kept\n"


def wait_healthy(lab: Lab) -> None:
    for machine in lab.machines.values():
        machine.wait(partial(machine.run, "nodebake status >&2"), BOOT, "the machine is healthy")
    checks.wait_ready(lab, BOOT)


def payload_blobs(lab: Lab) -> set[str]:
    """Return the digests of the layers and images in the last build."""
    records = (lab.build / f"payloads/{node.role}-{node.arch}.json" for node in lab.cluster.nodes)
    return {blob["part"][1] for record in records for blob in json.loads(record.read_text())["blobs"]}


def activated_machines(output: str) -> list[str]:
    """Return the machines that `nodebake update` has reported as activating, in their order."""
    return list(dict.fromkeys(re.findall(r"^activating the update on (\S+)", output, re.MULTILINE)))


def agent_versions(lab: Lab) -> set[str]:
    return set(map(agent_version, lab.machines.values()))


def positions(lab: Lab) -> set[str]:
    output = lab.machine("control-1").run("nodebake status --cluster --json").stdout
    return {machine["position"] for machine in json.loads(output)["machines"]}


def max_pods(lab: Lab) -> set[str]:
    return {node["status"]["capacity"]["pods"] for node in checks.items(lab, "nodes")}


def voting_members(lab: Lab) -> set[int]:
    members = json.loads(etcdctl(lab.machine("control-2"), "member list --write-out=json"))["members"]
    return {member["ID"] for member in members if not member.get("isLearner")}


def web_containers(lab: Lab) -> set[str]:
    """Return the IDs of the workload's containers. The worker's runtime is asked, because the API may be down."""
    containers = set(lab.machine(WORKER).run("bash", "-lc", "crictl ps --quiet --name=^main$").stdout.split())
    assert containers
    return containers
