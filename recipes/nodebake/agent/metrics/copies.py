"""The metrics about the copies of claims. All control planes report the same values."""

from __future__ import annotations

from ..host.system import System
from ..status import copies
from .gauges import Gauge, Sample


def samples(system: System) -> list[Sample]:
    """Return the samples, or none if this machine's API server does not answer."""
    facts = copies.read(system)
    if facts is None:
        return []
    record, claims = facts
    covered = [(claim, {"claim": claim.name}) for claim in claims if claim.is_covered]
    return [
        *(Sample(Gauge.CLAIM_COPY_TIMESTAMP_SECONDS, claim.last_time, labels) for claim, labels in covered),
        *(Sample(Gauge.CLAIM_COPY_FAILED, bool(claim.result.problem), labels) for claim, labels in covered),
        Sample(Gauge.UNPROTECTED_CLAIMS, sum(bool(claim.coverage.reason) for claim in claims)),
        Sample(Gauge.REPOSITORY_FAILED, bool(record.problem or record.damage)),
    ]
