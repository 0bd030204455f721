"""The agent's metrics, and their text format (prometheus.io: "Exposition formats", version 0.0.4)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum
from itertools import groupby
from types import MappingProxyType
from typing import NamedTuple

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


class Gauge(Enum):
    """A metric with its help text, which the manual shows too. Times are seconds since 1970."""

    COLLECTION_TIMESTAMP_SECONDS = "Time at which the agent collected these metrics."
    HEALTHY = "1 if the machine's units run and their health endpoints answer, otherwise 0."
    BOOT_MIRROR_DEGRADED = "1 if only one of the machine's two boot disks has all data, otherwise 0."
    GENERATION = "Generation of the node files. On workers and load balancers, the one that last changed them."
    HIGHEST_GENERATION = "Highest generation that the machine has had, even if it has changed none of its files."
    ROLLOUT_STATE = "1 for the `state` of the last rollout, otherwise 0. Missing before the first rollout."
    LAST_BACKUP_TIMESTAMP_SECONDS = "Time of the machine's newest etcd backup, or of the installation without one."
    UPLOADED_BACKUP_TIMESTAMP_SECONDS = (
        "Time of the newest uploaded etcd backup, or of the installation without one. Missing without a backup target."
    )
    BACKUP_MAX_AGE_SECONDS = "Age above which the machine's newest or uploaded etcd backup is overdue."
    CLAIM_COPY_TIMESTAMP_SECONDS = "Time of the newest copy of `claim`, or of the claim's creation without one."
    CLAIM_COPY_MAX_AGE_SECONDS = "Age above which the newest copy of `claim` is overdue."
    CLAIM_COPY_FAILED = "1 if the last attempt to copy `claim` has failed or is not consistent, otherwise 0."
    UNPROTECTED_CLAIMS = "Number of claims that no backup covers, without those that have opted out."
    REPOSITORY_FAILED = "1 if the repository for copies of claims is damaged or cannot be used, otherwise 0."
    ETCD_SIZE_BYTES = "Size of the database file of the machine's etcd member."
    ETCD_QUOTA_BYTES = "Size at which etcd refuses writes."
    CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS = (
        "Time at which the first certificate in the file `path` expires. `renewal` is `automatic` or `manual`."
    )

    @property
    def metric(self) -> str:
        """The name in Prometheus."""
        return f"nodebake_{self.name.lower()}"


class Sample(NamedTuple):
    """One value of a gauge. The text format gets it as a whole number."""

    gauge: Gauge
    value: float
    labels: Mapping[str, str] = MappingProxyType({})


def exposition(samples: Iterable[Sample]) -> str:
    """Return samples in the text format. The samples of one gauge must follow each other."""
    lines = []
    for gauge, group in groupby(samples, key=lambda sample: sample.gauge):
        lines += [f"# HELP {gauge.metric} {gauge.value}", f"# TYPE {gauge.metric} gauge"]
        for sample in group:
            labels = ",".join(f'{name}="{text.translate(_ESCAPES)}"' for name, text in sample.labels.items())
            series = f"{gauge.metric}{{{labels}}}" if labels else gauge.metric
            lines.append(f"{series} {int(sample.value)}")
    return "\n".join([*lines, ""])
