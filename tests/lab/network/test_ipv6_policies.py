"""Check IPv6 policies and the kubectl plug-in on a virtual worker, whose kernel has nft_queue and AppArmor."""

import json
from collections.abc import Iterator

import pytest

from tests.lab.harness.checks import get
from tests.lab.harness.container import Container
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, install, switched_on, temporary_baker
from tests.lab.harness.virtual import VirtualMachine
from tests.lab.network.policy_checks import check_ipv6_policies

pytestmark = pytest.mark.vm

WORKER = "worker-1"
# Importing and starting an add-on is slow on an emulated processor.
NO_ADDON_PODS = "addons: {coreDNS: false, metricsServer: false, localStorage: false}"


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Yield a dual-stack cluster without pods. Its control plane is a container."""
    with temporary_baker(tmp_path_factory.mktemp("ipv6") / "project") as bake:
        bake.dual_stack("worker", NO_ADDON_PODS)
        with switched_on(bake, "worker", VirtualMachine, {"control-1": Container}) as lab:
            install(lab, WORKER, "control-1")  # wait for the worker first, which has the longer timeout
            yield lab


def test_network_policies_cover_ipv6(lab: Lab) -> None:
    addresses = get(lab, "node", WORKER)["status"]["addresses"]
    assert {"type": "InternalIP", "address": "fd00:10::21"} in addresses
    check_ipv6_policies(lab, lab.machine(WORKER))


def test_the_kubectl_plugin_works_with_apparmor(lab: Lab) -> None:
    assert lab.machine(WORKER).read("/sys/module/apparmor/parameters/enabled") == "Y\n"
    command = lab.workstation(f"kubectl nodebake status --json --node {WORKER}")
    result = lab.namespaces.run(command, check=False, timeout=2 * BOOT)
    assert WORKER in result.stdout, result.stderr
    assert result.returncode == (0 if json.loads(result.stdout)["healthy"] else 1)
    listing = ("get", "jobs,pods", "-n=kube-system")
    lab.wait(lambda: "kubectl-nodebake" not in lab.kubectl(*listing).stdout, 60, "the pod is gone")
