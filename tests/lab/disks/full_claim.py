"""Fill one claim while its neighbour writes, and enlarge it with the command that status prints."""

import json
import shlex

from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab

_FILL = (
    "until busybox df -m /data | busybox grep -q ' 64 '; do busybox sleep 1; done;"
    " until busybox dd if=/dev/zero of=/data/file bs=1M count=80 conv=notrunc,fsync; do busybox sleep 3; done"
)
_WRITE = "while busybox dd if=/dev/zero of=/data/file bs=4k count=1 conv=fsync; do echo written; busybox sleep 1; done"


def fill_and_enlarge(lab: Lab, node: str) -> None:
    """Run the scenario on a node whose claims are on XFS. The cluster needs the image workload.IMAGE."""
    for name, command in {"greedy": _FILL, "neighbour": _WRITE}.items():
        [claim] = workload.claim(None, name)
        claim["spec"]["resources"]["requests"]["storage"] = "64Mi"
        pod = workload.pod_with_claim(name, command, name)
        pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": node}
        checks.apply(lab, claim, pod)

    def log(pod: str) -> str:
        return lab.kubectl("logs", pod, check=False).stdout

    def warnings() -> list[str]:
        control_plane = lab.machine(lab.cluster.control_planes[0].name)
        status = json.loads(control_plane.run("nodebake status --cluster --json", check=False, timeout=120).stdout)
        return [problem["text"] for problem in status["problems"] if problem["kind"] == "space"]

    lab.wait(lambda: "No space left on device" in log("greedy"), 300, "the claim is full")
    writes = log("neighbour").count("written")
    lab.wait(lambda: any("default/greedy is full" in text for text in warnings()), 120, "status names the claim")
    assert "default/greedy is full" in lab.machine(node).run("nodebake status --json", check=False, timeout=120).stdout
    lab.wait(lambda: log("neighbour").count("written") > writes + 3, 120, "the neighbour goes on")

    [warning] = warnings()
    lab.kubectl(*shlex.split(warning.partition("To enlarge it: kubectl ")[2]))
    checks.wait_phase(lab, "greedy", "Succeeded", 120)
    assert checks.get(lab, "pvc", "greedy")["status"]["capacity"] == {"storage": "128Mi"}
    assert checks.get(lab, "pod", "neighbour")["status"]["phase"] == "Running"
    lab.wait(lambda: not warnings(), 120, "the warning has ended")
    lab.kubectl("delete", "--wait=false", "pods,pvc", "greedy", "neighbour")
