"""An operator backs up the volumes of one machine to a mounted path, as the runbook describes."""

from __future__ import annotations

import json
import re
from typing import Any

from nodebake.protocol import paths
from tests.lab import bank, checks, workload
from tests.lab.machine import Machine
from tests.lab.operators import Operator
from tests.lab.scenario import BOOT, Baker, install, switched_on
from tests.support.runbook import RUNBOOK

MOUNT = "[Mount]\nWhat=tmpfs\nType=tmpfs\nWhere=/mnt/backups\nOptions=size=2G\n[Install]\nWantedBy=multi-user.target\n"
# Without the stop, the start would only wait for a run that the timer has begun earlier.
SCHEDULED_RUN = "systemctl stop nodebake-copies.timer nodebake-copies.service; systemctl start nodebake-copies.service"


def test_volumes_are_copied_on_schedule_and_on_request(bake: Baker) -> None:
    (bake.project.clusters / "backups.mount").write_text(MOUNT)
    bake.write(
        "offsite",
        *bank.write(bake.project.clusters),
        "kubernetes: {etcd: {backupTarget: {path: /mnt/backups}}}",
        "operatingSystem: {files: [{path: /etc/systemd/system/mnt-backups.mount, source: backups.mount}]}",
        "operatingSystem: {units: [mnt-backups.mount]}",
    )
    bake.run("offsite")
    with switched_on(bake, "offsite") as lab:
        install(lab)
        plane = lab.machine("control-1")
        plane.run("systemctl stop nodebake-copies.timer")
        checks.apply(lab, *workload.claim(None), workload.pod_with_claim("notes", "echo remember >/data/note"))
        checks.wait_phase(lab, "notes", "Succeeded", BOOT)
        bank.create(lab)

        # The unit's sandbox must allow both kinds of copies. An earlier run may have found the database not ready.
        lab.kubectl("annotate", "persistentvolumes", "--all", "nodebake.local/backup-result-")
        plane.run(SCHEDULED_RUN, timeout=BOOT)
        state = status(plane)
        assert state["volumes"] == "2 of 2 claims have a copy", (state["volumes"], state["warnings"])

        with bank.under_load(lab):
            operator = Operator(lab, bake.project, has_plugin=True)
            output = operator.follow("back-up-volumes", by_hand={1: None, 2: None})
        assert f"{bank.CLAIM}: copy " in output and "not consistent" not in output

        [recipe] = re.findall(r"```sh\n(export RESTIC.*?)```", (RUNBOOK / "back-up-volumes.md").read_text(), re.DOTALL)
        recipe = recipe.replace("CLUSTER", "offsite").replace("NAMESPACE", "default").replace("CLAIM", "data")
        script = f"cd {paths.ETCD_PKI}; PATH=$PATH:{paths.PROGRAMS}\n{recipe.replace('tar -t', 'tar -xO')}"
        assert "remember" in plane.run(script).stdout

        plane.run(f"systemctl stop mnt-backups.mount; {SCHEDULED_RUN}")
        assert any("/mnt/backups is not mounted" in warning for warning in status(plane)["warnings"])
        plane.run("systemctl start mnt-backups.mount")  # empty, like a replaced disk
        assert "cannot find the cluster's repository" in plane.run("nodebake backup volumes", check=False).stdout
        plane.run("nodebake backup start-over --yes && nodebake backup volumes", timeout=BOOT)
        assert not [warning for warning in status(plane)["warnings"] if "backup" in warning]


def status(plane: Machine) -> dict[str, Any]:
    """Return the machine's status. It is not healthy, because the test has stopped the timer."""
    return dict(json.loads(plane.run("nodebake status --json", check=False).stdout))
