"""The supported minor versions of Kubernetes, and how Nodebake's configuration differs between them."""

from typing import Final, NamedTuple

from nodebake.protocol import versions


class MinorVersion(NamedTuple):
    """One minor version of Kubernetes.

    Attributes:
        name: Such as "1.36".
        etcd: A version of etcd from the series that kubeadm installs (SupportedEtcdVersion in its constants.go).
            None stands for the version in components.yaml.
        reads_policy_files: Whether the API server can read admission policies from files (KEP-5793).
        mutating_policies: The API version of MutatingAdmissionPolicy (KEP-3962). A beta version is off by default.
    """

    name: str
    etcd: str | None = None
    reads_policy_files: bool = True
    mutating_policies: str = "v1"


_ETCD_3_6: Final = "v3.6.18"
_DEFAULT: Final = MinorVersion("1.37")  # the minor version in components.yaml
SUPPORTED: Final = (
    MinorVersion("1.35", _ETCD_3_6, reads_policy_files=False, mutating_policies="v1beta1"),
    MinorVersion("1.36", _ETCD_3_6),
    _DEFAULT,
    MinorVersion("1.38"),
)


def minor_version(version: str | None) -> MinorVersion:
    """Return the minor version of a version such as "v1.36.8". None stands for the version in components.yaml.

    Raises:
        KeyError: The minor version is not supported.
    """
    if version is None:
        return _DEFAULT
    return {minor.name: minor for minor in SUPPORTED}[versions.minor(version)]
