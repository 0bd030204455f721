"""Boot the supported minor versions of Kubernetes, and update a cluster to the next minor version."""

import json
import re
import subprocess
from pathlib import Path

from nodebake.builder.model.resources import resource
from tests.conftest import copy_project
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.checks import items
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, switched_on
from tests.lab.kubernetes.kubernetes_versions import CURRENT, NEWEST, OLD, OLDEST, bake_at, imitate_previous_patch
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import add_cluster
from tests.support.sites.git import commit, git

OLD_MINOR = OLD.split(".")[1]
SINGLE = """\
apiVersion: nodebake/v1
name: site
machineNetwork: {subnet: 172.30.0.0/16, interface: eno1}
pools: [{name: control, role: control-plane, count: 1, firstAddress: 172.30.0.11}]
addons: {metricsServer: false, networkPolicy: false}
"""


def test_the_oldest_minor_version_runs_and_is_updated_without_emulation(bake: Baker) -> None:
    bake_at(bake, OLDEST)
    with switched_on(bake, "worker") as lab:
        install(lab)
        assert kubelet_versions(lab) == {OLDEST}
        checks.check_cluster(lab)
        assert "small-objects.nodebake" in lab.kubectl("get", "validatingadmissionpolicies").stdout
        plane = lab.machine("control-1")
        bundle = updates.build(lab, bake.project, f"kubernetes: {{version: {OLD}}}")

        plane.start("nodebake", "update", updates.carry(plane, bundle), "--yes", "--canary=10")

        lab.wait(lambda: api_versions(lab) == (OLD_MINOR, OLD_MINOR), BOOT, "the API server has the next version")
        updates.wait_message(plane, "finished")
        lab.wait(lambda: kubelet_versions(lab) == {OLD}, 60, "all kubelets report the new version")


def test_a_minor_update_emulates_the_old_version_and_drains_within_a_budget(bake: Baker) -> None:
    check_emulated_update(bake, CURRENT, NEWEST)


def test_the_update_to_the_default_version_also_upgrades_etcd(bake: Baker) -> None:
    check_emulated_update(bake, OLD, CURRENT)


def test_a_rehearsal_installs_and_rolls_back_a_patch_version(tmp_path: Path, warm_cache: None) -> None:
    site = add_cluster(copy_project(tmp_path / "project"), "site", SINGLE)
    previous = imitate_previous_patch(site.project)
    edit(site.file, f"kubernetes: {{version: {previous}}}")
    git(site.file.parent, "init")
    commit(site.file.parent)
    edit(site.file, f"kubernetes: {{version: {CURRENT}}}")
    command = site.project.command("rehearse", "from=HEAD", f"cluster={site.file}")
    done = subprocess.run(command, cwd=site.project.root, capture_output=True, text=True)
    print(done.stderr, done.stdout)
    assert done.returncode == 0 and f"{previous} -> {CURRENT}" in done.stderr
    assert re.search("- +ready +ready +nodebake update", done.stdout)


def check_emulated_update(bake: Baker, old: str, new: str) -> None:
    old_minor = old.split(".")[1]
    new_minor = new.split(".")[1]
    bake_at(bake, old)
    with switched_on(bake, "worker") as lab:
        install(lab)
        assert kubelet_versions(lab) == {old}
        plane = lab.machine("control-1")
        spec = workload.pod("exec busybox sleep 9999")
        checks.apply(lab, resource("v1", "Pod", "kept", labels={"app": "kept"}, spec=spec))
        lab.kubectl("create", "pdb", "kept", "--selector=app=kept", "--min-available=1")
        checks.wait_pods(lab, "app=kept", 1)
        lab.kubectl("cordon", "control-1")
        bake.write("worker", f"kubernetes: {{version: {new}}}")
        differences = bake.project.doit("diff", f"cluster={lab.cluster.file}").stdout
        assert f"kubernetes: {old} -> {new}" in differences and "drain: yes" in differences

        plane.start(
            "nodebake", "update", updates.carry(plane, updates.build(lab, bake.project)), "--yes", "--canary=10"
        )

        lab.wait(lambda: api_versions(lab) == (new_minor, old_minor), BOOT, "the API server emulates the old version")
        # The worker has the last replica of CoreDNS, which must not block the drain.
        updates.wait_message(plane, "draining worker-1: cannot evict the pod default/kept")
        assert api_versions(lab) == (new_minor, old_minor), "the emulation must end after the last worker"
        assert cordoned_nodes(lab) == {"control-1", "worker-1"}
        lab.kubectl("delete", "pdb/kept")
        updates.wait_message(plane, "finished")
        assert not items(lab, "pods")
        lab.wait(lambda: kubelet_versions(lab) == {new}, 60, "all kubelets report the new version")
        assert api_versions(lab) == (new_minor, new_minor)
        assert cordoned_nodes(lab) == {"control-1"}, "the update must remove only its own cordon"
        lab.kubectl("uncordon", "control-1")
        updates.assert_refused(plane, "rollback --yes", "has already stored data")
        checks.check_cluster(lab)


def api_versions(lab: Lab) -> tuple[str, str]:
    """Return the minor version of the API server, and the minor version that it emulates."""
    version = json.loads(lab.kubectl("get", "--raw=/version").stdout)
    return version["minor"], version["emulationMinor"]


def cordoned_nodes(lab: Lab) -> set[str]:
    return {node["metadata"]["name"] for node in items(lab, "nodes") if node["spec"].get("unschedulable")}


def kubelet_versions(lab: Lab) -> set[str]:
    return {node["status"]["nodeInfo"]["kubeletVersion"] for node in items(lab, "nodes")}
