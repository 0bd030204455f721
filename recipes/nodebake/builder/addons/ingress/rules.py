"""Check that the ingress controller gets an address."""

from collections.abc import Iterator

from nodebake.builder.addons.addon import Declaration
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.findings import Finding
from nodebake.builder.util.warning_kinds import Kind


def findings(cluster: Cluster, declaration: Declaration) -> Iterator[Finding]:
    if cluster.ingress and not cluster.service_addresses:
        remedy = "Add addons.serviceAddresses: [FIRST-LAST], with unused addresses in the node network."
        # The operator's objects may contain another controller for LoadBalancer Services.
        warning = Kind.UNSERVED_OBJECT if cluster.extra_objects or cluster.helm_charts else None
        yield Finding(
            "the ingress controller gets no address", remedy, ("addons", "ingress"), warning, "addons.ingress"
        )
