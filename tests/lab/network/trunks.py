"""A lab of one control plane and one virtual worker, whose ports of the switch accept only tagged frames."""

import sys
from dataclasses import replace
from datetime import UTC, datetime

from nodebake.builder.clusterfile import validation
from tests.conftest import Project
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.virtual import EmulatedMachine
from tests.lab.network import trunk_port


class OnTrunks(EmulatedMachine):
    """A machine whose cards are trunk ports. A subclass lists their `vlans`, each as ID=NETWORK."""

    vlans: tuple[str, ...]

    def _connect(self, number: int, port: str) -> str:
        udp_port = 4000 + 2 * number
        self._namespaces.start([sys.executable, "-I", trunk_port.__file__, port, str(udp_port), *self.vlans])
        return f"socket,udp=127.0.0.1:{udp_port},localaddr=127.0.0.1:{udp_port + 1}"


def untagged_lab(project: Project, name: str) -> Lab:
    """Return a lab whose switch knows the worker's cards and addresses, but neither its bond nor its VLANs."""
    cluster = validation.load(project.clusters / f"{name}.yaml", now=datetime.now(UTC))
    plane, node = cluster.nodes
    addresses = node.network.addresses + node.extra_networks[0].addresses
    network = node.network._replace(netplan_json="", addresses=addresses)
    untagged = replace(cluster, nodes=(plane, node._replace(network=network, extra_networks=())))
    return Lab(project.root / "build" / name, untagged)


def pod_answers(lab: Lab, seconds: float) -> bool:
    """Wait for the pod of workload.web(), and return whether the control plane reaches that pod on the worker."""
    plane, worker = lab.cluster.nodes
    [pod] = checks.wait_pods(lab, "app=web", 1, seconds)  # a reboot changes the pod's address
    return checks.fetch_from_machine(lab, plane.name, f"http://{pod['status']['podIP']}:8080/") == worker.name
