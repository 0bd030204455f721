"""Run kube-bench, which checks a machine against the CIS Kubernetes Benchmark. It is built once from its Go module."""

import json
import os
import re
import shutil
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.builder.lab.host import LAB, LabError
from nodebake.builder.sources.golang import COMPILER_FLAGS, find_go
from nodebake.builder.util.locks import locked
from tests.lab.harness.container import Container
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import report
from tests.support.manual import runbook

PROFILE = "cis-1.12"
_MODULE = "github.com/aquasecurity/kube-bench@v0.15.6"
_SUM = "h1:r1p/dGN8IxGowV+hfTw5Lk2IaRV79dZcq0xd6MincJ8="  # from go.sum; the module's own go.sum pins its dependencies
_CONFIG = Path(__file__).with_name("kube-bench.yaml")
_ON_MACHINE = "/root/kube-bench"  # folder on the machine; removed after the run


def _run_checks(machine: Container, *targets: str) -> dict[str, str]:
    """Run kube-bench on a machine, and return the result of each check, for example {"1.2.1": "WARN"}.

    targets: master, etcd, controlplane, node

    Results are PASS, FAIL, WARN and INFO (skipped).
    """
    target = Path(f"/proc/{machine.pid}/root{_ON_MACHINE}")
    shutil.copytree(obtain(), target)
    shutil.copyfile(_CONFIG, target / "cfg/config.yaml")
    try:
        options = f"--config-dir {_ON_MACHINE}/cfg --benchmark {PROFILE} --json"
        output = machine.run(f"{_ON_MACHINE}/kube-bench {options} run --targets {','.join(targets)}").stdout
    finally:
        shutil.rmtree(target)
    groups = [group for target in json.loads(output)["Controls"] for group in target["tests"]]
    return {result["test_number"]: result["status"] for group in groups for result in group["results"]}


def assert_explained(
    lab: Lab, name: str, *targets: str, selects: Callable[[str], bool] = lambda check: True
) -> Counter[str]:
    """Run kube-bench on a machine, and return the number of checks for each result.

    Assert that no check fails or is skipped, and that AUDITING.md explains exactly the checks that warn.

    selects: returns whether to consider a check; all by default
    """
    machine = lab.machine(name)
    assert isinstance(machine, Container)
    results = {check: state for check, state in _run_checks(machine, *targets).items() if selects(check)}
    count = Counter(results.values())
    report(f"{name}: {count}")
    warnings = {check for check, state in results.items() if state == "WARN"}
    assert {check: state for check, state in results.items() if state not in ("PASS", "WARN")} == {}
    assert warnings == {check for check in explained_checks() if check in results}
    return count


def explained_checks() -> set[str]:
    """Return the checks that AUDITING.md explains: those for which kube-bench warns on Nodebake's machines."""
    section = runbook.section("cis-benchmark-for-kubernetes")
    return set(re.findall(r"^\| (\d+\.\d+\.\d+) \|", section, re.MULTILINE))


def obtain(folder: Path = LAB / "kube-bench") -> Path:
    """Return a folder with kube-bench and its checks. The first call builds it."""
    go = [find_go().program]
    target = folder / _MODULE.rpartition("@")[2]
    folder.mkdir(parents=True, exist_ok=True)
    with locked(folder / "lock"):
        if not target.exists():
            module = json.loads(host.run([*go, "mod", "download", "-json", _MODULE]).stdout)
            if module["Sum"] != _SUM:
                raise LabError(f"cannot use {_MODULE}: its digest {module['Sum']} differs from the pinned one")
            part = target.with_suffix(".part")
            shutil.rmtree(part, ignore_errors=True)
            command: list[str | Path] = [
                *go,
                "build",
                "-C",
                module["Dir"],
                *COMPILER_FLAGS,
                "-buildvcs=false",
                "-o",
                part / "kube-bench",
                ".",
            ]
            host.run(command, timeout=1800, environment={**os.environ, "CGO_ENABLED": "0"})
            shutil.copytree(
                Path(module["Dir"]) / "cfg" / PROFILE, part / "cfg" / PROFILE, copy_function=shutil.copyfile
            )
            part.rename(target)
    return target
