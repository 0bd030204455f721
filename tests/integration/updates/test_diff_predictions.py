"""Compare what `doit diff` predicts with what the agent finds in the artifacts that are built afterwards."""

import json
from pathlib import Path

import pytest

from nodebake.protocol import paths
from nodebake.protocol.machine import restarts
from tests.conftest import copy_project
from tests.support.applications.charts import job, package, publish_helm, publish_image
from tests.support.builder.build_host import FILE
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import add_cluster
from tests.support.updates.software_changes import (
    AGENT_MODULE,
    RUNBOOK_PAGE,
    add_line,
    installed_files,
    release_patch,
    write_image,
)

WORKER = "  - {name: worker-1, role: worker, address: 192.168.10.21}\n"
MACHINES = ("control-1", "worker-1")


@pytest.mark.long  # it builds a cluster twelve times
def test_each_prediction_is_true_or_declared_unknown(warm_cache: None, unsquashfs: list[str], tmp_path: Path) -> None:
    host = add_cluster(copy_project(tmp_path), "ha", FILE + WORKER)
    mirror = tmp_path / "mirror"
    publish_helm(host.project, mirror)
    for tag in "123":
        publish_image(mirror, f"example.test/web:{tag}", tag.encode())
    chart = package(host.file.with_name("app.tgz"), job("web", "example.test/web:1"))
    write_image(host, "app", 100)
    edit(host.file, "media: {type: thin}", "operatingSystem: {type: none}", "images: [app.tar]")
    edit(host.file, "downloads: {hosts: [{host: example.test}]}")
    edit(host.file, "helmCharts: [{name: app, chart: app.tgz}]", "acknowledgedWarnings: [rejected-upgrade]")
    build = (*(f"node:{name}" for name in MACHINES), f"mirror={mirror}")
    host.doit(*build)

    def check(unknown: str | None = None) -> None:
        groups = host.json("diff")[1]["groups"]
        installed = {name: installed_files(host, name, unsquashfs) for name in MACHINES}
        host.doit(*build)
        for name, before in installed.items():
            [predicted] = [group for group in groups if name in group["machines"]]
            after = installed_files(host, name, unsquashfs)
            plan = restarts.impact(before, after)
            old, new = (json.loads(files[paths.NODE_JSON].text)["release"] for files in (before, after))
            assert (predicted["status"] == "unchanged") == (before == after), name
            assert unknown in predicted["unknown"] if unknown else not predicted["unknown"], name
            assert predicted["new_payload"] in ((True, None) if unknown else (old != new,)), name
            assert predicted["restarts"] == (None if unknown and not plan.restarted else list(plan.restarted)), name
            assert (predicted["reloads"], predicted["drain"]) == (list(plan.reloaded), plan.needs_drain), name

    package(chart, job("web", "example.test/web:2"))
    check(unknown="images of helmCharts")
    write_image(host, "app", 200)
    check()
    edit(host.file, "images: [app.tar, 'example.test/web:3']")
    check(unknown="digest of example.test/web:3")
    for path in (AGENT_MODULE, RUNBOOK_PAGE, "overlays/kubelet/etc/systemd/system/containerd.service"):
        add_line(host, path)
        check()
    (tmp_path / "overlays/kubelet/etc/systemd/system/kube-proxy.service").chmod(0o755)
    check()
    release_patch(host, "runc", mirror)
    check(unknown="binaries of runc")
    edit(host.file, "kubelet: {maxPods: 90}")
    check()
    host.doit("rekey", "control-1")
    check()
    check()  # nothing has changed
