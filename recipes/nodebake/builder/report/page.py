"""Render the report: one HTML document without scripts and external files, which is also well-formed XML."""

from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from nodebake.builder.checks.secret_placement import Kind
from nodebake.builder.credentials import store
from nodebake.builder.model.cluster import Cluster, join_ranges
from nodebake.builder.model.files import NamedImage
from nodebake.builder.model.history import History
from nodebake.builder.report import components, expiry, firewall, holders, machines
from nodebake.builder.sources.components import components_of
from nodebake.builder.util.errors import printable
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.generation import Generation

TEMPLATES = Path(__file__).parent / "templates"


def render(
    cluster: Cluster,
    secrets: store.Secrets,
    *,
    generation: Generation,
    secret_kinds: Sequence[Kind],
    contents: Sequence[components.Component],
    chart_images: Mapping[str, Sequence[NamedImage]],
    security: str,
    warnings: Sequence[str],
    acknowledged: Sequence[str],
    stops: Sequence[str],
    history: History,
) -> str:
    """Return the report. The same arguments give the same text.

    Args:
        secrets: Provides the dates. The templates do not get this object.
        secret_kinds: The kinds of secrets that the cluster has.
        security: A sentence about Debian's security fixes.
        acknowledged: The acknowledged warnings that would let a build pass anyway. `warnings` has the open ones.
        stops: The acknowledged warnings that would otherwise stop a build.
    """
    return (
        _environment()
        .get_template("page.html.j2")
        .render(
            cluster=cluster,
            generation=generation,
            kubernetes=components_of(cluster)["kubernetes"].version,
            role_names=machines.ROLES,
            roles=machines.by_role(cluster.nodes),
            drawing=machines.drawing(cluster),
            inventory=machines.inventory(cluster),
            redundancy=machines.redundancy(cluster),
            outages=machines.outages(cluster),
            lifetimes=expiry.lifetimes(cluster, secrets),
            deadline=expiry.deadlines(cluster, secrets)[0],
            axis=expiry.Axis(secrets.generated, secrets.authorities_end),
            rules={
                "Inside the cluster": list(firewall.inside(cluster)),
                "Into the cluster": list(firewall.inbound(cluster)),
                "Out of the cluster": list(firewall.outbound(cluster)),
            },
            address_groups=firewall.address_groups(cluster),
            holders=holders.matrix(cluster, secret_kinds),
            components=components.tables(contents),
            chart_images=chart_images,
            security=security,
            warnings=list(map(printable, warnings)),
            acknowledged=list(map(printable, acknowledged)),
            stops=list(map(printable, stops)),
            parent=history.parent.newest,
            record=history.records[-1],
            changes=facts.between(history.parent.facts, history.facts),
        )
    )


@cache  # keeps the compiled templates for further sites
def _environment() -> Environment:
    environment = Environment(
        loader=FileSystemLoader(TEMPLATES),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {
        "abbreviate": abbreviate,
        "address_range": firewall.address_range,
        "attachments": machines.attachments,
        "counted": _counted,
        "dot_rows": machines.dot_rows,
        "join_ranges": join_ranges,
        "ranges": facts.ranges,
        "zone": machines.zone_of,
    }
    return environment


def _counted(count: int, noun: str) -> str:
    return f"{count:,}\N{NO-BREAK SPACE}{noun}{'' if count == 1 else 's'}"
