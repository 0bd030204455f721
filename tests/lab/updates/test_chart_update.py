"""Update one machine and its Helm release, and roll both back. `.ci/run` runs this test for each change."""

import re
from dataclasses import dataclass

from nodebake.protocol.updates import receipt
from tests.lab.applications.releases import Release, helm_charts
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import on_workstation
from tests.support.applications.charts import publish_helm
from tests.support.builder.doit_runs import last_bundle

CLUSTER = "single"
MACHINE = "only"
WEB = Release("web", "web")
CHANGED_CHART = "changed Helm charts: default/web"
CHART_VERSIONS = re.compile(r"chart of the Helm release default/web: \S+ \d\S+ -> \S+ \d\S+")


@dataclass(frozen=True)
class Contents:
    """A value of the release, and a setting of the machine."""

    message: str
    max_pods: int


OLD = Contents("old", 100)
NEW = Contents("new", 90)


def test_a_machine_with_a_chart_is_updated_and_rolled_back(bake: Baker) -> None:
    build_both_generations(bake)
    with switched_on(bake, CLUSTER) as lab:
        run_steps(lab, install_the_machine, update, roll_back)


def build_both_generations(bake: Baker) -> None:
    """Write the first generation's ISO and the second generation's bundle. Helm is the host's, so none is compiled."""
    mirror = bake.project.root / "mirror"
    publish_helm(bake.project, mirror)
    write_cluster(bake, OLD)
    bake.run(CLUSTER, "binaries", f"mirror={mirror}")
    bake.run(CLUSTER)
    write_cluster(bake, NEW)
    bake.run(CLUSTER, "update", "since=1")


def write_cluster(bake: Baker, contents: Contents) -> None:
    bake.write(
        CLUSTER,
        "addons: {metricsServer: false, networkPolicy: false, localStorage: false}",
        f"kubelet: {{maxPods: {contents.max_pods}}}",
        helm_charts(bake.project.clusters, [WEB.with_values(message=contents.message)]),
    )


def install_the_machine(lab: Lab) -> None:
    install(lab)
    lab.wait(lambda: WEB.answer(lab) == OLD.message, BOOT, "the release is installed")
    check_running(lab, OLD)


def update(lab: Lab) -> None:
    output = on_workstation(lab, f"kubectl nodebake update {last_bundle(lab.build)} --yes --timeout=180")
    assert "finished" in output and CHART_VERSIONS.search(output), output
    check_receipt(lab, base=2)
    check_running(lab, NEW)


def roll_back(lab: Lab) -> None:
    output = on_workstation(lab, "kubectl nodebake update rollback --yes --timeout=180")
    assert "finished rolling back" in output and CHANGED_CHART in output and CHART_VERSIONS.search(output), output
    check_receipt(lab, base=1)
    check_running(lab, OLD)
    plan = on_workstation(lab, f"kubectl nodebake update {last_bundle(lab.build)} --dry-run")
    assert CHANGED_CHART in plan and "compared with the withdrawn" not in plan, plan


def check_receipt(lab: Lab, base: int) -> None:
    report = receipt.read(last_bundle(lab.build).with_name(receipt.file_name(CLUSTER)))
    assert report and report.is_finished and report.base and report.base.number == base, report
    assert [(release.name, release.state) for release in report.releases] == [("default/web", "deployed")], report


def check_running(lab: Lab, contents: Contents) -> None:
    assert WEB.answer(lab) == contents.message
    checks.wait_max_pods(lab, MACHINE, contents.max_pods)
    wait_healthy(lab.machine(MACHINE))
