"""Run Kubernetes' own tests of NetworkPolicies (test/e2e/network/netpol), with their pods on a virtual machine."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from nodebake.builder.lab.container import Container
from tests.lab import checks, workload
from tests.lab.scenario import BOOT, Baker, power_on, report, switched_on
from tests.lab.virtual import VirtualMachine
from tests.support import upstream

pytestmark = [pytest.mark.vm, pytest.mark.cores(4)]


SOURCES = Path(__file__).with_name("conformance")
IMAGE = "registry.k8s.io/e2e-test-images/agnhost:2.66.1"  # test/utils/image/manifest.go, Kubernetes 1.37


def test_upstreams_cases_pass(bake: Baker, tmp_path: Path) -> None:
    suite, agnhost = (upstream.kubernetes_program(SOURCES / f"{name}.go") for name in ("netpol", "agnhost"))
    workload.write_image(bake.project.clusters / "agnhost.tar", IMAGE, {"agnhost": agnhost})
    with switched_on(bake, "conformance", VirtualMachine, {"control-1": Container}) as lab:
        checks.wait_ready(lab, BOOT, None, power_on(lab))
        checks.wait_installed(lab, 120)
        options = [f"--kubeconfig={lab.admin_conf}", "--ginkgo.no-color", "--ginkgo.v", "--ginkgo.timeout=3h"]
        options.append("--ginkgo.focus=Netpol")  # by default, tests of optional features are skipped
        with (tmp_path / "log").open("wb") as log:
            code = lab.namespaces.start([suite, *options], log).wait()
        output = (tmp_path / "log").read_text()
        summary = re.search(r"SUCCESS! -- ([1-9]\d+ Passed .* 0 Skipped)", output)
        assert code == 0 and summary, f"{output[-5000:]}\nThe whole output is in {log.name}"
        report(summary[1])
