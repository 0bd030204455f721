"""Check that tokens stay valid when the clock of one control plane is shifted."""

import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from tests.lab.harness.checks import Clock
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import report_times
from tests.lab.harness.virtual import VirtualMachine


def check_shifted_clock(lab: Lab, name: str) -> None:
    """Put the clock of a virtual machine forward by two minutes.

    Earlier service account tokens must stay valid on all running control planes. New ones must be valid everywhere as
    soon as the clocks agree again.
    """
    assert isinstance(lab.machine(name), VirtualMachine), "a container would set the clock of this host"
    planes = [node.name for node in lab.cluster.control_planes if lab.machine(node.name).is_on]
    earlier = create_token(lab, name)
    lab.machine(name).run("date --set '+2 minutes'")
    clock = Clock()
    assert all(is_accepted(lab, plane, earlier) for plane in planes)
    lab.wait(lambda: spread([lab.machine(plane) for plane in planes]) < 10, 120, "the clocks agree")
    clock.mark(f"the clocks agree after that of {name} was shifted")
    report_times(clock)
    for token in [earlier, *(create_token(lab, plane) for plane in planes)]:
        assert all(is_accepted(lab, plane, token) for plane in planes)
    assert not is_accepted(lab, name, earlier[:-4])


def create_token(lab: Lab, plane: str) -> str:
    command = (f"--context={lab.cluster.name}-{plane}", "create", "token", "default")
    return lab.wait(lambda: lab.kubectl(*command).stdout.strip(), 60, f"{plane} issues a token")


def is_accepted(lab: Lab, plane: str, token: str) -> bool:
    """Ask an API server about a token. With `kubectl --token`, it would accept the administrator's certificate."""
    review = json.dumps({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}})
    command = (
        f"--context={lab.cluster.name}-{plane}",
        "create",
        "--raw=/apis/authentication.k8s.io/v1/tokenreviews",
        "-f",
        "-",
    )
    answer = lab.wait(lambda: lab.kubectl(*command, stdin=review).stdout, 60, f"{plane} answers")
    return bool(json.loads(answer)["status"].get("authenticated"))


def spread(machines: Sequence[Machine]) -> float:
    """Return the seconds between the earliest and the latest clock."""
    with ThreadPoolExecutor() as pool:
        times = list(pool.map(lambda machine: float(machine.run("date +%s.%N").stdout), machines))
    return max(times) - min(times)
