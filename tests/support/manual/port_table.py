"""Generate the manual's table of ports from the firewall rules of the build report."""

from dataclasses import replace
from ipaddress import IPv4Address

from nodebake.builder.model.cluster import AddressRange, Cluster
from nodebake.builder.report import firewall
from tests.support import samples

_NODES = "control planes, workers"
_ALL_MACHINES = "load balancers, control planes, etcd machines, workers"


def table() -> str:
    """Return the rules that every cluster needs, and then those that each setting adds."""
    lines = ["| port | from | to | for |", "|---|---|---|---|"]
    least = _with_every_role()
    basic_rules = _rules(least)
    lines += [_row(rule, rule.port.purpose) for rule in basic_rules]
    for condition, cluster in _variants(least).items():
        added_rules = [rule for rule in _rules(cluster) if rule not in basic_rules]
        assert added_rules, condition
        lines += [_row(rule, f"{rule.port.purpose}, {condition}") for rule in added_rules]
    return "\n".join(lines) + "\n"


def _with_every_role() -> Cluster:
    """Return a cluster that has machines of every role, and no setting that needs a further port."""
    balanced = samples.balanced()
    nodes = (*samples.external_etcd().nodes, *balanced.with_role("load-balancer"))
    return replace(balanced, nodes=nodes, etcd="external", ntp=("time.test",), pod_network="none", users=())


def _variants(least: Cluster) -> dict[str, Cluster]:
    """Return condition -> a cluster that meets it."""
    address = IPv4Address("192.168.10.200")
    return {
        "with flannel's backend `vxlan`": replace(least, pod_network="flannel"),
        "without `ntp`": replace(least, ntp=()),
        "with public images": replace(least, public_images=("shop:1",)),
        "with `monitoring.namespace`": replace(least, monitoring_namespace="monitoring"),
        "with `metricsServer`": replace(least, metrics=True),
        "with `serviceAddresses`": replace(least, service_addresses=(AddressRange(address, address),)),
    }


def _rules(cluster: Cluster) -> list[firewall.Rule]:
    return [*firewall.inside(cluster), *firewall.inbound(cluster)]


def _row(rule: firewall.Rule, purpose: str) -> str:
    row = f"| {rule.port} | {', '.join(rule.sources)} | {', '.join(rule.destinations)} | {purpose} |"
    return row.replace(" port ", " ", 1).replace(_ALL_MACHINES, "all machines").replace(_NODES, "nodes")
