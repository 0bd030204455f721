"""Undo updates with the media on site. Machines, objects and a Helm release follow only confirmed plans."""

import json
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from nodebake.builder.formats import update_directory
from nodebake.builder.lab.host import LabError
from nodebake.builder.model.resources import resource
from nodebake.protocol import paths
from nodebake.protocol.updates.target import Position
from tests.lab.harness import checks
from tests.lab.harness.checks import get, items
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, status, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, assert_refused, carry, progress
from tests.lab.harness.virtual import USER, access
from tests.support.builder.doit_runs import last_bundle

CLUSTER = "target"
PLANE = "control-1"
REPLACED = "control-3"
WORKER = "worker-1"
LEAVER = "mallory"
SHOP = "http://192.168.10.11:30080/"
QUIET_S = 45  # the controller gets this long to deploy what it must not deploy


@dataclass(frozen=True)
class Contents:
    """The contents of a generation. Its shop and its ConfigMap `edition` also have the generation's number."""

    max_pods: int = 100
    has_leaver: bool = False
    has_wrong_port: bool = False
    has_failing_hook: bool = False


FOUNDERS, BROKEN, GOOD, WITHDRAWN, DECLINED, UNREADY, CORRECTED = range(1, 8)
GENERATIONS = {
    FOUNDERS: Contents(max_pods=70, has_leaver=True),
    BROKEN: Contents(max_pods=80, has_leaver=True, has_wrong_port=True, has_failing_hook=True),
    GOOD: Contents(),
    WITHDRAWN: Contents(max_pods=90),
    DECLINED: Contents(has_wrong_port=True, has_failing_hook=True),
    UNREADY: Contents(has_wrong_port=True),
    CORRECTED: Contents(),
}


@dataclass(frozen=True)
class Site:
    """The running cluster and its build host."""

    lab: Lab
    bake: Baker

    @property
    def plane(self) -> Machine:
        return self.lab.machine(PLANE)

    def bundle(self, generation: int, name: str = PLANE) -> str:
        """Copy a generation's bundle to a machine, and return its path there. The first call builds the bundle."""
        folder = self.lab.folder / f"bundle-{generation}"
        if not folder.exists():
            write_cluster(self.bake, generation)
            options = [f"since={GOOD}"] if generation > GOOD else []  # otherwise the removed account causes new ISOs
            self.bake.run(CLUSTER, "update", *options)
            update_directory.keep(last_bundle(self.lab.build), folder)  # the next build moves the bundle
            if generation in (WITHDRAWN, DECLINED):
                self.bake.run(CLUSTER, f"node:{REPLACED}")
                self.keep_iso(generation)
        return carry(self.lab.machine(name), *folder.glob("*.tar"))

    def iso(self, generation: int) -> Path:
        return self.lab.folder / f"{REPLACED}-{generation}.iso"

    def keep_iso(self, generation: int) -> None:
        shutil.copyfile(self.lab.build / f"seeds/{REPLACED}.iso", self.iso(generation))

    def update(self, arguments: str, *, pauses: bool = False) -> str:
        """Run `nodebake update`, confirm its plan, and return its output."""
        command = f"nodebake update {arguments} --yes --canary=5 --timeout={60 if pauses else 180} 2>&1"
        result = self.plane.run(command, check=False, timeout=WHOLE)
        print(command, result.stdout, sep="\n")
        assert result.returncode == int(pauses), result.stdout
        assert not pauses or progress(self.plane)["state"] == "paused", result.stdout
        return result.stdout


@pytest.fixture
def site(bake: Baker) -> Iterator[Site]:
    """The lab is a fixture, so that it still runs when `pytest --pdb` stops at a failed step."""
    write_cluster(bake, FOUNDERS)
    bake.run(CLUSTER)
    with switched_on(bake, CLUSTER) as lab:
        yield Site(lab, bake)


def test_every_update_is_undone_on_site(site: Site) -> None:
    run_steps(
        site,
        install_the_founders,
        fail_an_upgrade,
        roll_back_to_the_founders,
        update_twice_without_the_worker,
        look_at_two_plans_and_roll_back,
        bring_back_the_worker,
        replace_a_control_plane_from_its_first_iso,
        replace_it_from_the_withdrawn_iso,
        replace_it_from_the_declined_iso,
        correct_a_failed_upgrade_with_helm,
        return_with_the_previous_bundle,
        repair_dns,
        pause_for_an_unready_application,
        restore_the_backup,
        update_without_a_control_plane,
    )


def install_the_founders(site: Site) -> None:
    site.keep_iso(FOUNDERS)
    install(site.lab)
    wait_deployed(site.lab, FOUNDERS)
    for machine in site.lab.machines.values():
        wait_healthy(machine)
        assert has_root(machine)


def fail_an_upgrade(site: Site) -> None:
    site.update(site.bundle(BROKEN), pauses=True)
    assert "failed" in revisions(site.lab).values()
    assert not ask_shop(site.lab)
    assert max_pods(site.lab.machine(WORKER)) == GENERATIONS[BROKEN].max_pods


def roll_back_to_the_founders(site: Site) -> None:
    """No bundle has that generation."""
    site.update("rollback")
    wait_deployed(site.lab, FOUNDERS)
    with nothing_deployed(site.lab):
        wait_at_target(site.lab, FOUNDERS)
        site.bundle(GOOD)


def update_twice_without_the_worker(site: Site) -> None:
    """The first of the two updates removes an account."""
    site.lab.machine(WORKER).crash()
    for generation in (GOOD, WITHDRAWN):
        site.update(site.bundle(generation))
        wait_deployed(site.lab, generation)
        assert not has_root(site.plane)


def look_at_two_plans_and_roll_back(site: Site) -> None:
    """One operator waits at the prompt, while another operator does a dry run."""
    other = site.lab.machine("control-2")
    answer = "until rm /run/decline; do sleep 1; done 2>/dev/null; echo n"
    waiting = other.start(f"({answer}) | nodebake update {site.bundle(DECLINED, other.name)} >/run/plan 2>&1")
    other.wait(lambda: other.run("cat /run/plan >&2; grep -F '[y/N]' /run/plan"), BOOT, "the command asks")
    site.update(f"{site.bundle(DECLINED)} --dry-run")
    other.run("touch /run/decline")
    waiting.communicate(timeout=BOOT)
    assert waiting.returncode == 1
    wait_deployed(site.lab, WITHDRAWN)

    site.update("rollback")

    wait_deployed(site.lab, GOOD)
    wait_at_target(site.lab, GOOD)


def bring_back_the_worker(site: Site) -> None:
    """The worker has missed the revocation, and the last rollout is a rollback."""
    worker = site.lab.machine(WORKER)
    worker.power_on()
    wait_at_target(site.lab, GOOD)
    assert not has_root(worker)


def replace_a_control_plane_from_its_first_iso(site: Site) -> None:
    """The last update that has finished is withdrawn, so the machine must catch up with the update before."""
    machine = replace_control_plane(site, FOUNDERS)
    wait_at_target(site.lab, GOOD)
    assert not has_root(machine)


def replace_it_from_the_withdrawn_iso(site: Site) -> None:
    """The machine has no earlier files. It must go back with a second rollback at the latest."""
    replace_control_plane(site, WITHDRAWN)
    wait_deployed(site.lab, GOOD)
    site.update("rollback")
    wait_at_target(site.lab, GOOD)


def replace_it_from_the_declined_iso(site: Site) -> None:
    """The machine joins and deploys nothing. Both bundles on site stay usable."""
    before = deployed_state(site.lab)
    machine = replace_control_plane(site, DECLINED)
    with nothing_deployed(site.lab):
        machine.wait(lambda: Position.AHEAD in status(machine)["target"], BOOT, "the machine is ahead")
        for generation in (GOOD, DECLINED):
            site.update(f"{site.bundle(generation)} --dry-run")
    assert deployed_state(site.lab) == before


def correct_a_failed_upgrade_with_helm(site: Site) -> None:
    lab = site.lab
    [working] = [number for number, state in revisions(lab).items() if state == "deployed"]
    site.update(site.bundle(DECLINED), pauses=True)
    site.plane.run("nodebake update abort")
    ledger = ("-n=kube-system", "configmap/nodebake-charts")
    lab.wait(lambda: not get(lab, *ledger)["data"]["holder"], BOOT, "Helm's last attempt has ended")
    assert not ask_shop(lab)

    helm = f"{paths.CURRENT_PAYLOAD}/bin/helm --kubeconfig={carry(site.plane, lab.admin_conf)}"
    site.plane.run(f"{helm} rollback shop {working}", timeout=BOOT)

    with nothing_deployed(lab):
        site.bundle(UNREADY)
    assert ask_shop(lab) == edition(GOOD)
    lab.wait(lambda: "an administrator" in str(status(site.plane)["warnings"]), 60, "the status shows the correction")


def return_with_the_previous_bundle(site: Site) -> None:
    assert_refused(site.plane, f"{site.bundle(BROKEN)} --yes", f"generation {BROKEN}")
    assert "OVERWRITES" in site.update(site.bundle(GOOD)), "the plan names the administrator's revision"
    wait_deployed(site.lab, GOOD)
    wait_at_target(site.lab, GOOD)


def repair_dns(site: Site) -> None:
    lab = site.lab
    config_map = ("-n=kube-system", "configmap/coredns")
    original = get(lab, *config_map)["data"]
    lab.kubectl("patch", *config_map, "-p", json.dumps({"data": {"Corefile": f"# edited\n{original['Corefile']}"}}))
    lab.kubectl("delete", "-n=kube-system", "deployment/coredns")

    output = site.update("reapply")

    assert re.search("(OVERWRITES|changed back).*ConfigMap.*coredns", output), (
        "the plan names the edit that it overwrites"
    )
    assert get(lab, *config_map)["data"] == original
    [pod] = checks.wait_pods(lab, "app=shop", 1)
    address = get(lab, "service/shop")["spec"]["clusterIP"]
    checks.wait_pod_resolves(lab, pod["metadata"]["name"], "shop.default.svc", address)
    assert get(lab, "-n=kube-system", "deployment/coredns")["status"]["readyReplicas"]


def pause_for_an_unready_application(site: Site) -> None:
    """Helm succeeds, but the shop does not answer."""
    output = site.update(site.bundle(UNREADY), pauses=True)
    assert max(revisions(site.lab).items())[1] == "deployed"
    assert not ask_shop(site.lab)
    [pod] = items(site.lab, "pods", "-l=app=shop")
    assert pod["metadata"]["name"] in output and "rollback" in output and "resume --force" in output


def restore_the_backup(site: Site) -> None:
    """The control planes have the files of the unready generation, and must not deploy that generation again."""
    backup = site.plane.run(f"ls -t {paths.ETCD_BACKUPS}/*-before-update*.age").stdout.split()[0]
    end_cluster = f"--end-cluster={site.plane.read(paths.ETCD_JOINED_CLUSTER)}"
    site.plane.run("nodebake", "recover", backup, "--yes", end_cluster, timeout=BOOT)
    for machine in site.lab.machines.values():
        wait_healthy(machine)
    wait_deployed(site.lab, GOOD)
    with nothing_deployed(site.lab):
        site.bundle(CORRECTED)


def update_without_a_control_plane(site: Site) -> None:
    """The control plane catches up when it returns."""
    dead = site.lab.machine(REPLACED)
    dead.crash()
    bundle = site.bundle(CORRECTED)
    site.lab.wait(lambda: dead.name not in checks.ready_nodes(site.lab), BOOT, "the cluster has noticed the failure")
    assert_refused(site.plane, f"{bundle} --yes", f"--without {dead.name}")

    output = site.update(f"{bundle} --without {dead.name}")

    assert "the Kubernetes API stays available" in output
    wait_deployed(site.lab, CORRECTED)
    dead.power_on()
    wait_at_target(site.lab, CORRECTED)
    site.lab.wait(lambda: site.plane.run("nodebake status --cluster >&2"), BOOT, "no machine needs attention")


def edition(generation: int) -> str:
    return f"edition-{generation}"


def write_cluster(bake: Baker, generation: int) -> None:
    contents = GENERATIONS[generation]
    values = {
        "message": edition(generation),
        "port": 8081 if contents.has_wrong_port else 8080,
        "hookExitCode": int(contents.has_failing_hook),
    }
    config_map = resource("v1", "ConfigMap", "edition", namespace="default", data={"name": edition(generation)})
    shutil.copytree(Path(__file__).parents[1] / "charts/shop", bake.project.clusters / "shop", dirs_exist_ok=True)
    (bake.project.clusters / "values.json").write_text(json.dumps(values))
    (bake.project.clusters / "edition.json").write_text(json.dumps(config_map))
    leaver = access().splitlines()[-1].replace(f"name: {USER}", f"name: {LEAVER}")
    bake.write(
        CLUSTER,
        access() + (leaver if contents.has_leaver else ""),
        f"kubelet: {{maxPods: {contents.max_pods}}}",
        "helmCharts: [{name: shop, chart: shop, valuesFile: values.json}]",
        "extraObjects: [edition.json]",
    )


def replace_control_plane(site: Site, generation: int) -> Machine:
    site.lab.machine(REPLACED).crash()
    machine = site.lab.reinstall(REPLACED)
    machine.insert(site.iso(generation))
    machine.power_on()
    wait_healthy(machine)
    site.iso(generation).unlink()
    return machine


def ask_shop(lab: Lab) -> str:
    """Return the answer of the shop's Service, or "" if the shop is down."""
    try:
        return checks.fetch_from_machine(lab, PLANE, SHOP)
    except LabError:
        return ""


def revisions(lab: Lab) -> dict[int, str]:
    """Return number -> state for the revisions of the shop's release."""
    labels = [secret["metadata"]["labels"] for secret in items(lab, "secrets", "-l=owner=helm,name=shop")]
    return {int(label["version"]): label["status"] for label in labels}


def deployed_state(lab: Lab) -> tuple[object, ...]:
    return revisions(lab), get(lab, "deployment/shop")["spec"], get(lab, "configmap/edition")["data"]


@contextmanager
def nothing_deployed(lab: Lab) -> Iterator[None]:
    """Assert that neither the release nor the ConfigMap changes during the block, or within QUIET_S."""
    before = deployed_state(lab)
    end = time.monotonic() + QUIET_S
    yield
    time.sleep(max(0, end - time.monotonic()))
    assert deployed_state(lab) == before


def wait_deployed(lab: Lab, generation: int) -> None:
    lab.wait(lambda: ask_shop(lab) == edition(generation), BOOT, f"the shop answers {edition(generation)}")
    assert get(lab, "configmap/edition")["data"] == {"name": edition(generation)}


def wait_at_target(lab: Lab, generation: int) -> None:
    """Wait until all running machines have a generation's settings and say so, and until no rollout runs."""
    for machine in lab.machines.values():
        if machine.is_on:
            wait_machine_at_target(machine, generation)
    lab.wait(lambda: not progress(lab.machine(PLANE))["running"], BOOT, "the rollout has ended")


def wait_machine_at_target(machine: Machine, generation: int) -> None:
    expected = f"generation {generation}; this machine: {Position.AT_TARGET}"
    machine.wait(lambda: max_pods(machine) == GENERATIONS[generation].max_pods, BOOT, "it has the target's settings")
    machine.wait(lambda: expected in status(machine)["target"], BOOT, f"the status is: {expected}")


def max_pods(machine: Machine) -> int:
    return int(yaml.safe_load(machine.read("/etc/kubernetes/kubelet.yaml"))["maxPods"])


def has_root(machine: Machine) -> bool:
    return LEAVER in machine.run("cat /etc/sudoers.d/* | grep -v '^#'").stdout
