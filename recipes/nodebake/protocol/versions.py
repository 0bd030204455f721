"""Rules for changes of versions, and of settings that are fixed in a running cluster.

Sources: "Version Skew Policy" on kubernetes.io, 1.37; "Upgrade etcd from v3.6 to v3.7" on etcd.io.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path

from . import paths
from .errors import UpdateError
from .typed_json import APPLY_AGAIN, Reader

NODEBAKE_VERSION = "0.6.0"
REQUIRED_NODEBAKE = "0.5.0"  # the oldest release from which a cluster can be updated
COMPONENTS = ("kubernetes", "etcd", "runc")
KUBELET_SKEW = 3  # minor versions by which a kubelet may be older than the API server
# The API server does not start if it emulates an older version, which lacks admission policies in files (KEP-5793).
_OLDEST_EMULATED = "1.36"
Versions = Mapping[str, str]  # name of a component or of a fixed setting -> value
VERSIONS_FILE = Reader(dict[str, str], paths.VERSIONS, APPLY_AGAIN)


def installed(file: Path = Path(paths.VERSIONS)) -> dict[str, str]:
    """Return the versions and fixed settings of the installed payload."""
    return VERSIONS_FILE.parse(file.read_bytes())


def minor(version: str) -> str:
    """Return "1.37" for "v1.37.1"."""
    return ".".join(version.removeprefix("v").split(".")[:2])


def distance(old: str, new: str) -> int:
    """Return by how many minor versions `new` is later than `old`. A major version counts as a thousand."""
    old_major, old_minor = map(int, minor(old).split("."))
    new_major, new_minor = map(int, minor(new).split("."))
    return (new_major - old_major) * 1000 + new_minor - old_minor


def is_too_old(nodebake_version: str) -> bool:
    """Return whether an update from this version of Nodebake is refused. A cluster with 0.3 moves instead."""
    return minor(nodebake_version) == "0.4"


def version_to_emulate(old: str, new: str) -> str:
    """Return the minor version that a control plane emulates during an update of Kubernetes, or "" for none."""
    is_possible = distance(_OLDEST_EMULATED, old) >= 0
    return minor(old) if is_possible and distance(old, new) > 0 else ""


def check_change(role: str, old: Versions, new: Versions) -> None:
    """Check that a machine with this role may change from the old versions and settings to the new ones.

    Raises:
        UpdateError: A fixed setting changes, or a minor version is lowered or skipped.
    """
    if error := fixed_setting_refusal(old, new, COMPONENTS):
        raise error
    for name in ("kubernetes", "etcd"):
        minor_versions = distance(old[name], new[name])
        problem = f"cannot update {name} from {old[name]} to {new[name]}"
        if minor_versions < 0:
            raise UpdateError(
                f"{problem}: downgrades to an earlier minor version are not supported",
                f"On the build host, build the update bundle with {name} {minor(old[name])} or the next minor version",
            )
        if minor_versions > 1 and role in ("control-plane", "etcd"):
            raise UpdateError(
                f"{problem}: an update must not skip a minor version",
                "Build and apply one update for each minor version in between",
            )


def fixed_setting_refusal(old: Versions, new: Versions, exempt: Collection[str]) -> UpdateError | None:
    """Return an error if a value changes whose name is not exempt."""
    for name in sorted((old.keys() & new.keys()) - set(exempt)):
        if old[name] != new[name]:
            return UpdateError(
                f"cannot change {name} from {old[name]} to {new[name]}: this setting is fixed in a running cluster",
                "On the build host, restore the old value in the cluster file, and run: doit update."
                f" If the build refuses that value, run: doit update accept={name}",
            )
    return None


def needs_drain(role: str, old: Versions, new: Versions) -> bool:
    """Return whether a machine's pods have to be evicted first. Containers keep running through all other changes."""
    affects_containers = minor(old["kubernetes"]) != minor(new["kubernetes"]) or old["runc"] != new["runc"]
    return affects_containers and role in ("control-plane", "worker")


def is_irreversible(role: str, old: Versions, new: Versions, *, is_emulating: bool) -> bool:
    """Return whether a machine may have stored data that the old versions cannot read."""
    has_new_api = role == "control-plane" and not is_emulating and distance(old["kubernetes"], new["kubernetes"]) != 0
    has_new_etcd = role in ("control-plane", "etcd") and distance(old["etcd"], new["etcd"]) != 0
    return has_new_api or has_new_etcd
