"""The maximum lifetimes of certificates.

credentials/profiles.py lets the certificates of different machines expire on different days.
"""

from dataclasses import dataclass
from datetime import timedelta


@dataclass(frozen=True, slots=True)
class Lifetimes:
    """Lifetimes of certificates, by kind. `validity` in the cluster file changes them.

    Attributes:
        ca: Lifetime of CA certificates, from the first build of the cluster.
        leaf: Lifetime of the certificates that the build host issues, from the generation of their keys.
        kubelet: Lifetime of the kubelets' certificates, from the time when the cluster signs them.
    """

    ca: timedelta = timedelta(days=3652)
    leaf: timedelta = timedelta(days=1096)
    kubelet: timedelta = timedelta(days=730)
