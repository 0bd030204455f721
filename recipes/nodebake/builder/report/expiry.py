"""List what expires, with the functions that give the certificates and tokens their dates."""

import json
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from cryptography import x509

from nodebake.builder.credentials import renewal
from nodebake.builder.credentials.profiles import AUTHORITIES, admin_owner, expiries, leaf_owners, owner_word
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster, Node, join_ranges
from nodebake.builder.report.machines import grouped
from nodebake.protocol.updates.deadlines import ROTATE, UPDATE, Deadline

_MAX_TICKS = 6  # more years overlap on a phone


class Lifetime(NamedTuple):
    """One bar of the time line. Times are UTC."""

    title: str
    detail: str
    start: datetime
    end: datetime


class Axis(NamedTuple):
    """The period that the time line shows, in UTC."""

    start: datetime
    end: datetime

    def percent(self, time: datetime) -> float:
        """Return the position of a time, from 0 to 100. Times outside of the period are at its ends."""
        return round(100 * min(max((time - self.start) / (self.end - self.start), 0), 1), 1)

    def ticks(self) -> dict[int, float]:
        """Return year -> position of its first day, for evenly spaced years."""
        years = range(self.start.year + 1, self.end.year + 1)
        return {year: self.percent(datetime(year, 1, 1, tzinfo=UTC)) for year in years[:: len(years) // _MAX_TICKS + 1]}


def lifetimes(cluster: Cluster, secrets: Secrets) -> list[Lifetime]:
    """Return everything with a date of expiry, the earliest first."""
    authorities = ", ".join(spec.name for spec in AUTHORITIES)
    issued = x509.load_pem_x509_certificate(secrets.authorities["kubernetes"].cert_pem).not_valid_before_utc
    rows = [Lifetime("Certificate authorities", authorities, issued, secrets.authorities_end)]
    for life, nodes in grouped(cluster.nodes, lambda node: secrets.life(node.name)).items():
        names = "all machines" if len(nodes) == len(cluster.nodes) else join_ranges([node.name for node in nodes])
        rows.append(
            Lifetime(
                "Installation deadline", f"with the bootstrap tokens, for {names}", life.generated, life.install_by
            )
        )
    for node in cluster.nodes:
        if node.role != "worker":  # the cluster issues all certificates of workers
            rows += _certificates(cluster, secrets, node.name, node)
    for name in cluster.admins:
        rows += _certificates(cluster, secrets, admin_owner(name), None)
    rows += public_chain(cluster)
    rows += [row for bundle in _operator_authorities(cluster) for row in bundle]
    return sorted(set(rows), key=lambda row: (row.end, row))


def deadlines(cluster: Cluster, secrets: Secrets) -> list[Deadline]:
    """Return the next deadline for each action, the earliest first."""
    ends = renewal.first_ends(cluster, {owner: secrets.issued(owner) for owner, _ in leaf_owners(cluster)})
    result = [Deadline(secrets.authorities_end, ROTATE), *operator_deadlines(cluster)]
    if (end := min(ends.values())) < secrets.authorities_end:
        result.append(Deadline(end, UPDATE))
    return sorted(result)


def operator_deadlines(cluster: Cluster) -> list[Deadline]:
    """Return the deadlines of the operator's own certificates. A file with several CAs lasts as long as its last CA."""
    rows = [max(bundle, key=lambda row: row.end) for bundle in _operator_authorities(cluster)]
    return [
        Deadline(min(row.end for row in group), title.replace("Your", "replace your", 1))
        for title, group in grouped([*public_chain(cluster), *rows], lambda row: row.title).items()
    ]


def public_chain(cluster: Cluster) -> Iterator[Lifetime]:
    """Yield the operator's certificate for the API, and then its CAs."""
    if public := cluster.public_certificate:
        for at, certificate in enumerate(map(x509.load_pem_x509_certificate, public.chain)):
            title = f"Your {'CA' if at else 'certificate'} for {', '.join(public.names)}"
            detail = f"{certificate.subject.rfc4514_string()}, issued by {certificate.issuer.rfc4514_string()}"
            yield Lifetime(title, detail, certificate.not_valid_before_utc, certificate.not_valid_after_utc)


def _certificates(cluster: Cluster, secrets: Secrets, owner: str, node: Node | None) -> Iterator[Lifetime]:
    issued = secrets.issued(owner)
    dates = expiries(cluster, node, issued=issued, authorities_end=secrets.authorities_end)
    if ends := [end for name, end in dates if not name.endswith("-ca")]:
        detail = f"the first of {len(ends)} certificates" if len(ends) > 1 else "one certificate"
        yield Lifetime(owner_word(owner), detail, issued, min(ends))


def _operator_authorities(cluster: Cluster) -> Iterator[list[Lifetime]]:
    """Yield the CAs in each of the operator's files."""
    bundles = {("trustedCAs", pem) for node in cluster.nodes if node.system for pem in node.system.trusted_cas}
    bundles |= {(registry.host, registry.ca.encode()) for registry in cluster.registries if registry.ca}
    for entry in json.loads(cluster.settings.authentication or "{}").get("jwt", ()):
        bundles.add((entry["issuer"]["url"], entry["issuer"].get("certificateAuthority", "").encode()))
    bundles |= {("endorsements", pem) for chain in cluster.endorsements or () for pem in chain}
    if cluster.log_collector:
        bundles.add(("the log collector", cluster.log_collector.ca.encode()))
    for use, pem in bundles:
        with suppress(ValueError):  # an issuer needs no CA of its own
            yield [
                Lifetime(
                    f"Your CA for {use}", ca.subject.rfc4514_string(), ca.not_valid_before_utc, ca.not_valid_after_utc
                )
                for ca in x509.load_pem_x509_certificates(pem)
            ]
