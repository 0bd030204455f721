"""The metrics about the copies of claims. All control planes report the same values."""

from __future__ import annotations

from ..host.system import System
from ..status.cluster import copies
from .gauges import Gauge, Sample


def samples(system: System) -> list[Sample]:
    """Return the samples, or none if this machine's API server does not answer."""
    facts = copies.read(system)
    if facts is None:
        return []
    record, claims = facts
    of_claims = []
    for claim in claims:
        if claim.is_covered:
            labels = {"claim": claim.name}
            of_claims += [
                Sample(Gauge.CLAIM_COPY_TIMESTAMP_SECONDS, claim.last_time, labels),
                Sample(Gauge.CLAIM_COPY_MAX_AGE_SECONDS, copies.max_age(system, claim).total_seconds(), labels),
                Sample(Gauge.CLAIM_COPY_FAILED, bool(claim.result.problem or claim.result.doubt), labels),
            ]
    return [
        *of_claims,
        Sample(Gauge.UNPROTECTED_CLAIMS, sum(bool(claim.coverage.reason) for claim in claims)),
        Sample(Gauge.REPOSITORY_FAILED, bool(record.problem or record.damage)),
    ]
