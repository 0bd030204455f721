"""Describe the renewals of a cluster's certificates and the next deadlines, as facts and as advice."""

from datetime import datetime

from nodebake.builder.credentials import renewal
from nodebake.builder.credentials.profiles import leaf_owners, owner_word
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.history import History
from nodebake.builder.report import expiry
from nodebake.protocol.updates import deadlines
from nodebake.protocol.updates.facts import Facts, Topic, natural_order


def facts(cluster: Cluster, secrets: Secrets) -> Facts:
    """Return Topic.CERTIFICATES and the deadlines."""
    renewed = {
        owner_word(owner): f"until {min(end, secrets.authorities_end):%Y-%m-%d}\t{secrets.renewed[owner].isoformat()}"
        for owner, end in renewal.first_ends(cluster, secrets.renewed).items()
    }
    times = {deadline.action: deadline.time.isoformat() for deadline in expiry.deadlines(cluster, secrets)}
    return {Topic.CERTIFICATES: renewed, deadlines.TOPIC: times}


def renewed_since_base(history: History) -> list[str]:
    """Return the machines and kubeconfigs (NAME.conf) whose certificates were renewed after the history's base."""
    before = history.base.facts.get(Topic.CERTIFICATES, {})
    renewed = {name for name, _ in history.facts.get(Topic.CERTIFICATES, {}).items() - before.items()}
    return sorted(renewed, key=natural_order)


def advice(cluster: Cluster, secrets: Secrets, now: datetime) -> list[str]:
    """Return a line for each reason why an update cannot renew certificates."""
    issued = {owner: secrets.issued(owner) for owner, _ in leaf_owners(cluster)}
    lines = []
    if max(renewal.first_ends(cluster, issued).values()) >= secrets.authorities_end:
        lines.append(
            f"The CAs expire on {secrets.authorities_end:%Y-%m-%d}, and no update renews certificates beyond that day. "
            "Before then, run doit rekey ca, and update the cluster."
        )
    if (newest := max(issued.values())).date() > now.date():
        lines.append(
            f"Certificates were issued on {newest:%Y-%m-%d}, but this host's date is {now:%Y-%m-%d}. "
            "Check its clock: a clock that is behind renews nothing."
        )
    return lines
