"""Steps that replace a worker from an expired ISO."""

import shutil
from datetime import date, timedelta
from pathlib import Path

from nodebake.protocol import paths
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT
from tests.support.builder.cluster_files import merged


def build_expired_iso(operator: Operator, name: str) -> Path:
    """Move installBy into the past, and return a copy of a worker's ISO. The next update brings the date."""
    lab = operator.lab
    file = lab.cluster.file
    file.write_text(merged(file.read_text(), f"media: {{installBy: {date.today() - timedelta(days=2)}}}"))
    operator.project.doit(f"cluster={file}", "since=1")
    return shutil.copyfile(lab.build / "seeds" / f"{name}.iso", lab.folder / f"expired-{name}.iso")


def wait_until_silent(lab: Lab, name: str) -> None:
    """Wait until the cluster has noticed that a worker is off."""
    query = '-o=jsonpath={.status.conditions[?(@.type=="Ready")].status}'
    lab.wait(lambda: lab.kubectl("get", "node", name, query).stdout == "Unknown", BOOT, f"{name} is silent")


def replace_worker(operator: Operator, name: str, expired_iso: Path) -> None:
    """Install a running worker again on an empty disk. Return as soon as the waiting worker is admitted."""
    lab = operator.lab
    assert "still reporting" in lab.machine("control-1").run("nodebake", "admit", name, check=False).stderr
    token = ("secrets", "-n=kube-system", f"-l=nodebake.local/machine={name}")
    lab.wait(lambda: not checks.items(lab, *token), BOOT, "the first installation's token is gone")
    lab.machine(name).crash()
    worker = lab.reinstall(name)
    worker.insert(expired_iso)
    worker.power_on()
    worker.wait(lambda: "waiting for admission" in worker.console, BOOT, "the console asks for admission")
    worker.run("test", "!", "-e", paths.KUBELET_CERTIFICATE)
    wait_until_silent(lab, name)
    assert "deleted the old Node" in operator.follow("replace-a-machine-or-its-disk", by_hand={2: None}, NAME=name)
