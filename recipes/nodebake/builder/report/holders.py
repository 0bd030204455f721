"""Say who holds which secret, from the table that each build enforces."""

from collections.abc import Iterable

from nodebake.builder.checks.secret_placement import Kind
from nodebake.builder.credentials.profiles import holds
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.report.machines import by_role, grouped


def matrix(cluster: Cluster, kinds: Iterable[Kind]) -> dict[tuple[str, ...], list[Kind]]:
    """Group the kinds of secrets by their holders. Those that no machine has come first.

    Returns:
        One cell for each role of by_role() -> the kinds. A cell is "shared", "its own", "all" or "".
    """
    examples = [nodes[0] for nodes in by_role(cluster.nodes).values()]
    rows = grouped(kinds, lambda kind: tuple(_share(kind, node) for node in examples))
    return dict(sorted(rows.items(), key=lambda row: sum(map(bool, row[0]))))


def _share(kind: Kind, node: Node) -> str:
    locations = [location for location in kind.locations if holds(node, location.holder)]
    if not locations:
        return ""
    if any(location.of_all_machines for location in locations):
        return "all"
    return "its own" if kind.per_machine else "shared"
