"""The previous release clones a worker's claim before an update, and this version's rollback returns that data.

In both rollbacks, the previous release has made the clone. In the first one, the worker also still runs that release.
"""

import json
from dataclasses import dataclass
from pathlib import Path

from nodebake.protocol.versions import NODEBAKE_VERSION
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import BUNDLE, WHOLE, agent_version, build, carry, progress, wait_message
from tests.support.compatibility.previous_release import PREVIOUS

CLUSTER = "worker"
PLANE = "control-1"
WORKER = "worker-1"
CLAIM = "default/data"
OPTIONS = ("--yes", "--canary=1", "--timeout=180")
SETTINGS = ("addons: {metricsServer: false, networkPolicy: false}", "extraObjects: [objects.yaml]")


@dataclass(frozen=True)
class Site:
    """The running cluster, and the project that has built it."""

    lab: Lab
    bake: Baker

    def versions(self) -> tuple[str, str]:
        """Return the versions of Nodebake on the control plane and on the worker."""
        return agent_version(self.lab.machine(PLANE)), agent_version(self.lab.machine(WORKER))

    def in_pod(self, script: str) -> str:
        """Wait for the pod that has the claim, and return the output of a script in that pod."""
        command = ("exec", "deployment/notes", "--", "sh", "-c", script)
        return self.lab.wait(lambda: self.lab.kubectl(*command), BOOT, "the claim's pod runs").stdout.strip()

    def update(self, *words: str) -> str:
        """Run `nodebake update` on the control plane, and return its output."""
        result = self.lab.machine(PLANE).run("nodebake", "update", *words, *OPTIONS, check=False, timeout=WHOLE)
        print(result.stdout, result.stderr, flush=True)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout


def test_data_returns_from_the_middle_and_from_the_end_of_an_update(bake: Baker) -> None:
    with PREVIOUS.installed(bake.project):
        write_object(bake.project.clusters, "old")
        bake.write(CLUSTER, *SETTINGS)
        bake.run(CLUSTER)
    with switched_on(bake, CLUSTER) as lab:
        steps = (install_the_cluster, pause_an_update, roll_back_with_data, finish_an_update, roll_back_with_data)
        run_steps(Site(lab, bake), *steps)


def write_object(folder: Path, message: str) -> None:
    """An update that changes this object clones all claims of its namespace."""
    metadata = {"name": "motd", "namespace": "default"}
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"message": message}}
    (folder / "objects.yaml").write_text(json.dumps(config_map))


def install_the_cluster(site: Site) -> None:
    lab = site.lab
    install(lab)
    labels = {"app": "notes"}
    pod = workload.pod_with_claim("notes", "exec busybox sleep 100000")["spec"]
    pod |= {"restartPolicy": "Always", "nodeSelector": {"kubernetes.io/hostname": WORKER}}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    deployment = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "notes"}, "spec": spec}
    checks.apply(lab, *workload.claim(None), deployment)
    write_object(site.bake.project.clusters, "new")
    carry(lab.machine(PLANE), build(lab, site.bake.project))
    site.in_pod("echo installed >/data/note")
    wait_until_healthy(lab)


def pause_an_update(site: Site) -> None:
    plane = site.lab.machine(PLANE)
    with plane.start("nodebake", "update", BUNDLE, *OPTIONS) as command:
        # The control plane has to stay healthy for ten seconds, before the worker's turn begins.
        wait_message(plane, f"activating the update on {PLANE}")
        plane.wait(lambda: plane.run("nodebake update pause"), BOOT, "the update is paused")
        output, _ = command.communicate(timeout=WHOLE)

    assert f"{CLAIM}: clone before-" in output and progress(plane)["state"] == "paused", output
    assert site.versions() == (NODEBAKE_VERSION, PREVIOUS.version)


def finish_an_update(site: Site) -> None:
    output = site.update(BUNDLE)

    assert f"{CLAIM}: clone before-" in output and "Wrote the receipt" in output
    assert site.versions() == (NODEBAKE_VERSION, NODEBAKE_VERSION)
    assert checks.get(site.lab, "configmap/motd")["data"] == {"message": "new"}


def roll_back_with_data(site: Site) -> None:
    """Afterwards, write a new note. The next rollback must not return the data of an earlier clone."""
    lab = site.lab
    note = site.in_pod("busybox cat /data/note")
    site.in_pod("echo migrated >/data/note")

    output = site.update("rollback", "--with-data")

    assert f"DATA RETURNS: {CLAIM}" in output and "finished rolling back" in output
    assert site.in_pod("busybox cat /data/note") == note
    assert site.versions() == (PREVIOUS.version, PREVIOUS.version)
    assert checks.get(lab, "configmap/motd")["data"] == {"message": "old"}
    wait_until_healthy(lab)
    site.in_pod("echo rolled back >/data/note")


def wait_until_healthy(lab: Lab) -> None:
    for machine in lab.machines.values():
        wait_healthy(machine)
