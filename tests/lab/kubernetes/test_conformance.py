"""Run Kubernetes' conformance tests on containers. recipes/docs/limits.md has the results."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodebake.builder.sources.records import read_fetched
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import Baker, install, report, switched_on
from tests.lab.harness.updates import carry
from tests.lab.kubernetes import conformance_images
from tests.support import upstream
from tests.support.manual import runbook

pytestmark = pytest.mark.timeout(3 * 3600)  # the first run compiles the tests

Spec = dict[str, Any]  # a SpecReport of Ginkgo's JSON report
PROCESSES = 8  # most specs only wait
SEED = 1798746843  # fixes the order of the specs; with this seed, the slowest spec starts early


@pytest.mark.parametrize("serial", [False, True], ids=["parallel", "serial"])
def test_upstreams_specs_pass(bake: Baker, tmp_path: Path, serial: bool) -> None:
    suite = Suite(tmp_path)
    with switched_on(bake, "conformance") as lab:
        install(lab)
        suite.add_images(lab)
        specs = suite.run(lab, "Conformance && Serial" if serial else "Conformance && !Serial")
        failures = {title(spec): spec["Failure"]["Message"] for spec in specs if spec["State"] != "passed"}
        report(f"{len(specs) - len(failures)} specs passed, {len(failures)} failed")
        explained = explained_failures(lab)
        unexplained = {name: error for name, error in failures.items() if not any(text in name for text in explained)}
        assert unexplained == {}, f"see {suite.log}"
        assert len(specs) == required_specs(serial), f"see {suite.log}"


def test_upstreams_dual_stack_specs_pass(bake: Baker, tmp_path: Path) -> None:
    suite = Suite(tmp_path)
    bake.dual_stack("conformance")
    with switched_on(bake, "conformance") as lab:
        install(lab)
        suite.add_images(lab, only_agnhost=True)
        specs = suite.run(lab, "Feature: consistsOf IPv6DualStack")  # without the spec that also needs SCTP
        failures = {title(spec): spec["Failure"]["Message"] for spec in specs if spec["State"] != "passed"}
        assert failures == {}, f"see {suite.log}"
        assert len(specs) >= 22, f"see {suite.log}"  # as many as Kubernetes 1.37 has


class Suite:
    """Upstream's e2e.test, with a directory for its files."""

    def __init__(self, folder: Path) -> None:
        self.log = folder / "ginkgo.log"
        self._folder = folder
        self._ginkgo = upstream.kubernetes_program("github.com/onsi/ginkgo/v2/ginkgo")
        self._binary = folder / "e2e.test"  # Ginkgo requires this suffix
        self._binary.symlink_to(upstream.kubernetes_program("k8s.io/kubernetes/test/e2e", tests=True))
        # The cluster may have upstream's pause image baked in, and would then refuse a stand-in with the same name.
        registries = folder / "registries.yaml"
        registries.write_text("gcRegistry: lab.local\n")
        self._env = ["env", "-i", f"HOME={folder}", "PATH=/usr/bin:/bin", f"KUBE_TEST_REPO_LIST={registries}"]

    def add_images(self, lab: Lab, *, only_agnhost: bool = False) -> None:
        """Add the stand-in images to the control plane, from which the workers pull them."""
        references = subprocess.check_output([*self._env, self._binary, "--list-images"], text=True).split()
        [etcd] = [file.path for file in read_fetched(lab.build / "binaries/amd64.json") if file.name == "etcd"]
        plane = lab.machine("control-1")
        for archive in conformance_images.write_archives(references, etcd, self._folder, only_agnhost=only_agnhost):
            plane.run(f"nodebake images add {carry(plane, archive)}", timeout=300)

    def run(self, lab: Lab, labels: str) -> list[Spec]:
        """Run each spec that matches a label filter once. Return the specs that were not skipped."""
        lab.kubectl("version")  # puts the binary into the lab's directory
        options = [
            f"--label-filter={labels}",
            f"--procs={PROCESSES}",
            f"--seed={SEED}",
            f"--output-dir={self._folder}",
            "--json-report=report.json",
            "--timeout=90m",
            "--no-color",
            "--silence-skips",
            "-v",
        ]
        cluster = ["--provider=skeleton", f"--kubeconfig={lab.admin_conf}", f"--kubectl-path={lab.folder}/kubectl"]
        cluster.append(f"--num-nodes={len(lab.cluster.workers)}")  # only the first process counts them itself
        print(f"Ginkgo writes to {self.log}")
        with self.log.open("wb") as log:
            lab.namespaces.start([*self._env, self._ginkgo, *options, self._binary, "--", *cluster], log).wait()
        [result] = json.loads((self._folder / "report.json").read_text())
        return [spec for spec in result["SpecReports"] if spec["LeafNodeType"] == "It" and spec["State"] != "skipped"]


def title(spec: Spec) -> str:
    return " ".join([*spec["ContainerHierarchyTexts"], spec["LeafNodeText"]])


def explained_failures(lab: Lab) -> list[str]:
    """Return a part of the title of each spec that may fail. No spec may fail if the lab can limit resources."""
    if lab.machine("worker-1").run("cat /sys/fs/cgroup/cgroup.controllers").stdout.split():
        return []
    section = runbook.section("kubernetes-conformance").partition("## Failures")[2].partition("\n## ")[0]
    return re.findall(r"^\| `(.+?)` \|", section, re.MULTILINE)


def required_specs(serial: bool) -> int:
    """Return the number of serial or parallel specs in upstream's definition of conformance."""
    definition = upstream.kubernetes_sources() / "test/conformance/testdata/conformance.yaml"
    return sum(("[Serial]" in spec["codename"]) == serial for spec in yaml.safe_load(definition.read_text()))
