"""Generate tables of the manual from the code."""

from __future__ import annotations

from collections.abc import Sequence

from nodebake.builder.checks.secret_placement import TABLE, Kind
from nodebake.builder.credentials.profiles import AUTHORITIES, PROFILES, CertificateSpec
from nodebake.builder.model.cluster import SCALES
from nodebake.builder.model.sizing import (
    SIZES,
    dns_memory,
    dns_replicas,
    pod_prefix,
    reserved_memory_for,
    watch_bytes,
    watch_events,
)


def sizes_table() -> str:
    """Return two tables in Markdown: the values that depend on the cluster's size, and those that do not."""
    sizes = [SIZES[scale] for scale in SCALES]
    scaled = [
        ("workers, up to", *(f"{size.workers:,}" for size in sizes)),
        ("`--max-requests-inflight`", *(f"{size.max_requests_inflight:,}" for size in sizes)),
        ("`--max-mutating-requests-inflight`", *(f"{size.max_mutating_requests_inflight:,}" for size in sizes)),
        ("workers' API probe interval", *(_probes(size.probes) for size in sizes)),
        ("Node events sent to flannel", *(_rate(size.workers) for size in sizes)),
        ("`kubeReserved.memory`", *(f"{reserved_memory_for(size.workers * 30):,} MiB" for size in sizes)),
        ("CoreDNS replicas", *(str(dns_replicas(size.workers)) for size in sizes)),
        ("CoreDNS memory limit", *(f"{dns_memory(size.workers * 100)} MiB" for size in sizes)),
        ("smallest `podSubnet`, with /24 per node", *(f"/{pod_prefix(size.workers + 5, 24)}" for size in sizes)),
    ]
    size = sizes[-1]
    constant = [
        ("at every size", "value", "reason"),
        (
            "controller-manager and scheduler requests",
            f"{size.client_qps}/s, burst {size.client_burst}",
            "a margin above Kubernetes' tests with 5,000 nodes",
        ),
        ("`--quota-backend-bytes`", f"{size.etcd_quota >> 30} GiB", "etcd's recommended maximum"),
        ("`--etcd-compaction-interval`", f"{size.etcd_compaction // 60} min", "upstream's default"),
        ("`--auto-compaction-retention`", f"{size.etcd_retention} h", "compacts etcd while no API server runs"),
        (
            "`nodeLeaseDurationSeconds`, `nodeStatusReportFrequency`",
            f"{size.lease_duration} s, {size.status_report // 60} min",
            "upstream's defaults",
        ),
        (
            "kube-proxy's tracked connections",
            f"{size.conntrack_per_core:,} per core, at least {size.conntrack_min:,}",
            "upstream's defaults",
        ),
        ("load balancers' API probe interval", _probes(size.balancer_probes), "there are few load balancers"),
    ]
    return f"{_markdown(scaled)}\n{_markdown(constant)}"


def _probes(intervals: tuple[int, int]) -> str:
    return f"{intervals[0]} s ({intervals[1]} s while down)"


def _rate(nodes: int) -> str:
    return f"{watch_events(nodes):,.0f}/s, {_mb(watch_bytes(nodes))}/s"


def _mb(count: float) -> str:
    return f"{count / 1e6:,.1f} MB" if count < 1e7 else f"{count / 1e6:,.0f} MB"


def _markdown(rows: Sequence[tuple[str, ...]]) -> str:
    header, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    return "".join([header, "|---" * len(rows[0]), "|\n", *body])


def profile_table() -> str:
    """Return a section in Markdown for each CA, with a table of its certificates."""
    sections = []
    for authority in AUTHORITIES:
        files = " and ".join(f"`{path}` ({', '.join(holders)})" for path, holders in authority.certificates)
        rows = [_profile_row(spec) for spec in PROFILES if spec.authority == authority.name]
        sections += [
            f"### `{authority.common_name}`\n",
            f"- Used for: {authority.signs}\n- CA certificate: {files}\n",
            _markdown([("certificate", "purpose, names and file"), *rows]),
        ]
    return "\n".join(sections)


def _profile_row(spec: CertificateSpec) -> tuple[str, str]:
    """Return a certificate's name and details. The details share one cell, so that the table fits the page."""
    use = ", ".join(name for name, enabled in (("server", spec.server), ("client", spec.client)) if enabled)
    details = [spec.purpose, f"CN: `{spec.common_name}` ({use})"]
    if spec.organization:
        details.append(f"O: `{spec.organization}`")
    if spec.sans:
        details.append("SANs: " + spec.sans.text.replace("<", r"\<"))
    details.append(f"`{spec.path}.crt`" if spec.form == "pair" else f"`{spec.path}.conf`")
    return spec.name, " <br>".join(details)


def secrets_table() -> str:
    """Return the table of the machines' secrets in Markdown, followed by the secrets that no machine gets."""
    rows = [(kind.name, _holders(kind), _files(kind)) for kind in TABLE if kind.locations]
    withheld = ", ".join(kind.name for kind in TABLE if not kind.locations)
    return f"{_markdown([('secret', 'held by', 'file'), *rows])}\nNo machine's artifact contains these: {withheld}.\n"


def _holders(kind: Kind) -> str:
    usual = " (own)" if kind.per_machine else ""
    holders = (place.holder + (" (all machines')" if place.of_all_machines else usual) for place in kind.locations)
    return ", ".join(dict.fromkeys(holders))


def _files(kind: Kind) -> str:
    files = (f"`{place.path}` ({place.owner})".removesuffix(" (root)") for place in kind.locations)
    return " <br>".join(dict.fromkeys(files))
