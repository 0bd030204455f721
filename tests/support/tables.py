"""Generate the Markdown tables in recipes/docs/reference/ from the code. Tests check that the documents have them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from nodebake.builder.checks.secret_placement import ROLES, TABLE, Kind
from nodebake.builder.credentials.profiles import AUTHORITIES, PROFILES, Holder
from nodebake.builder.model.cluster import SCALES
from nodebake.builder.model.sizing import (
    NODE_OBJECT,
    SIZES,
    dns_memory,
    dns_replicas,
    pod_prefix,
    watch_bytes,
    watch_events,
)


def sizes_table() -> str:
    """Return two tables in Markdown: the values that depend on the cluster's size, and those that do not."""
    sizes = [SIZES[scale] for scale in SCALES]
    scaled = [
        ("", *(f"up to {size.workers:,} workers" for size in sizes), "reason and source"),
        _row(
            "API server: `--max-requests-inflight`",
            (f"{size.max_requests_inflight:,}" for size in sizes),
            "kube-up: 1,500 for more than 500 nodes, 3,000 for more than 3,000; otherwise the default. The limit holds"
            " for each API server, so that one can carry the whole load",
        ),
        _row(
            "API server: `--max-mutating-requests-inflight`",
            (f"{size.max_mutating_requests_inflight:,}" for size in sizes),
            "kube-up, in the same steps",
        ),
        _row(
            "API server: concurrent requests",
            (f"{size.max_requests_inflight + size.max_mutating_requests_inflight:,}" for size in sizes),
            "the sum of both limits, which API Priority and Fairness divides (kube-apiserver's help)",
        ),
        _row(
            "interval at which each worker probes an API server",
            (_probes(size.probes) for size in sizes),
            "every worker probes each API server, and an answer takes about 1 ms",
        ),
        _row(
            "probes that each API server answers",
            (f"{size.workers / size.probes[0]:.0f}/s" for size in sizes),
            "calculated",
        ),
        _row(
            "heartbeats of all nodes",
            (f"{size.workers * (4 / size.lease_duration + 1 / size.status_report):,.0f} writes/s" for size in sizes),
            "calculated: each node renews a lease every 10 s, and writes its unchanged Node every 5 min",
        ),
        _row(
            "flannel: Node events that all API servers send",
            (f"{_rate(size.workers)}" for size in sizes),
            f"calculated: nodes x nodes / 5 min, with {NODE_OBJECT // 1000} kB for each Node. That is a Node with many"
            " images and volumes (KEP-589); most are smaller",
        ),
        _row(
            "flannel: data that each flanneld reads when it starts",
            (_mb(size.workers * NODE_OBJECT) for size in sizes),
            f"calculated: all Nodes, {NODE_OBJECT // 1000} kB each",
        ),
        _row(
            "CoreDNS: replicas; memory limit of each",
            (f"{dns_replicas(size.workers)}; {dns_memory(size.workers * 100)} MiB" for size in sizes),
            "one replica for 16 nodes, at least two (kube-up, addons/dns-horizontal-autoscaler). Memory: 54 MB, 1 MB"
            " for each 1,000 Pods and Services (coredns/deployment, Scaling_CoreDNS.md), plus a third",
        ),
        _row(
            "smallest `podSubnet` with `nodeCIDRMaskSize: 24`",
            (f"/{pod_prefix(size.workers + 5, 24)}" for size in sizes),
            "calculated, with 5 control planes. A smaller network is an error",
        ),
    ]
    size = sizes[-1]
    revisions = _mb(2 * size.etcd_compaction * size.workers * NODE_OBJECT / size.status_report)
    constant = [
        ("the same for every size", "value", "reason and source"),
        (
            "controller-manager, scheduler: requests per second, burst",
            f"{size.client_qps}, {size.client_burst}",
            "a margin above the 100, 100 of Kubernetes' tests with 5,000 nodes (kubernetes/test-infra, sig-scalability"
            " presets); the defaults are 20, 30 and 50, 100. Only one of each is active, and the API servers' limits"
            " still hold",
        ),
        (
            "etcd: `--quota-backend-bytes`",
            f"{size.etcd_quota >> 30} GiB",
            "the largest value for which etcd prints no warning (etcd.io, FAQ; etcd v3.7, server/storage/quota.go)",
        ),
        (
            "API server: `--etcd-compaction-interval`",
            f"{size.etcd_compaction // 60} min",
            "the default; one API server does it for all. etcd keeps old revisions for up to twice as long: with 5,000"
            f" nodes about {revisions} of Nodes",
        ),
        (
            "etcd: `--auto-compaction-retention`",
            f"{size.etcd_retention} h",
            "for times when no API server runs. Otherwise the API servers compact first",
        ),
        (
            "kubelet: `nodeLeaseDurationSeconds`, `nodeStatusReportFrequency`",
            f"{size.lease_duration} s, {size.status_report // 60} min",
            "the defaults (KEP-589), also in Kubernetes' tests with 5,000 nodes. With longer times, a dead node is"
            " noticed later",
        ),
        (
            "kube-proxy: tracked connections",
            f"{size.conntrack_per_core:,} per core, at least {size.conntrack_min:,}",
            "the defaults. A node tracks only the connections of its own pods",
        ),
        (
            "interval at which load balancers probe an API server",
            _probes(size.balancer_probes),
            "there are only a few load balancers",
        ),
        (
            "`maxPods`, `nodeCIDRMaskSize`",
            "from the cluster file",
            "never calculated: the mask cannot change in a running cluster",
        ),
        (
            "images that machines pull",
            "none",
            "all images are in the artifact, except those that your workloads pull from `registries`",
        ),
    ]
    return f"{_markdown(scaled)}\n{_markdown(constant)}"


def _row(name: str, values: Iterable[str], source: str) -> tuple[str, ...]:
    return (name, *values, source)


def _probes(intervals: tuple[int, int]) -> str:
    return f"{intervals[0]} s ({intervals[1]} s while it is down)"


def _rate(nodes: int) -> str:
    return f"{watch_events(nodes):,.0f}/s, {_mb(watch_bytes(nodes))}/s"


def _mb(count: float) -> str:
    return f"{count / 1e6:,.1f} MB" if count < 1e7 else f"{count / 1e6:,.0f} MB"


def _markdown(rows: Sequence[tuple[str, ...]]) -> str:
    lines = [rows[0], ("---",) * len(rows[0]), *rows[1:]]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def profile_table() -> str:
    """Return the tables of CAs and of certificates in Markdown, for the documentation."""
    lines = [
        _line("CA", "signs", "certificate", "private key"),
        _line("---", "---", "---", "---"),
    ]
    for authority in AUTHORITIES:
        where = "<br>".join(f"`{path}` ({', '.join(holders)})" for path, holders in authority.certificates)
        key = f"`{authority.key}` (control-plane)" if authority.key else "the build host only"
        lines.append(_line(f"`{authority.common_name}`", authority.signs, where, key))
    lines += [
        "",
        _line("certificate", "CA", "CN", "O", "use", "SAN", "on", "files", "purpose"),
        _line(*["---"] * 9),
    ]
    for spec in PROFILES:
        use = ", ".join(name for name, enabled in (("server", spec.server), ("client", spec.client)) if enabled)
        files = f"`{spec.path}.crt`, `.key`" if spec.form == "pair" else f"`{spec.path}.conf`"
        lines.append(
            _line(
                spec.name,
                spec.authority,
                f"`{spec.common_name}`",
                f"`{spec.organization}`" if spec.organization else "",
                use,
                spec.sans.text if spec.sans else "",
                spec.holder,
                files,
                spec.purpose,
            )
        )
    return "\n".join(lines) + "\n"


def _line(*cells: str) -> str:
    return "| " + " | ".join(cells) + " |"


def secrets_table() -> str:
    """Return the table in Markdown, for the documentation."""
    rows = [("secret", *ROLES, "file (only this user can read it)"), ("---",) * (len(ROLES) + 2)]
    rows += [(kind.name, *(_cell(kind, role) for role in ROLES), _files(kind)) for kind in TABLE]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _cell(kind: Kind, role: Holder) -> str:
    if any(location.holder == "without-kubelet" for location in kind.locations):
        external = "its own, with `kubernetes.etcd.topology: external`"
        return {"etcd-member": external, "load-balancer": "its own"}.get(role, "")
    usual = "its own" if kind.per_machine else "yes"
    cells = (
        "all machines'" if location.of_all_machines else usual for location in kind.locations if location.holder == role
    )
    return ", ".join(dict.fromkeys(cells))


def _files(kind: Kind) -> str:
    files = dict.fromkeys(f"`{location.path}` ({location.owner})" for location in kind.locations)
    return "<br>".join(files) or "in no artifact"
