"""Rules for changes of versions, and of settings that are fixed in a running cluster.

Sources: "Version Skew Policy" on kubernetes.io, 1.37; "Upgrade etcd from v3.6 to v3.7" on etcd.io.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

FILE = "/etc/nodebake/versions.json"  # in each payload: name of a component or a fixed setting -> value
COMPONENTS = ("kubernetes", "etcd", "runc")
KUBELET_SKEW = 3  # minor versions by which a kubelet may be older than the API server
Versions = Mapping[str, str]


def installed() -> dict[str, str]:
    return dict(json.loads(Path(FILE).read_text()))


def minor(version: str) -> str:
    """Return "1.37" for "v1.37.1"."""
    return ".".join(version.removeprefix("v").split(".")[:2])


def distance(old: str, new: str) -> int:
    """Return by how many minor versions `new` is later. A major version counts as a thousand."""
    (old_major, old_minor), (new_major, new_minor) = (map(int, minor(version).split(".")) for version in (old, new))
    return (new_major - old_major) * 1000 + new_minor - old_minor


def refusal(role: str, old: Versions, new: Versions) -> str | None:
    """Return why a machine cannot make this change, with the remedy, or None."""
    for name in sorted(old.keys() & new.keys() - set(COMPONENTS)):
        if old[name] != new[name]:
            return f"{name} cannot change from {old[name]} to {new[name]}. Restore the value in the cluster file"
    for name in ("kubernetes", "etcd"):
        steps = distance(old[name], new[name])
        change = f"{name} cannot go from {old[name]} to {new[name]}"
        if steps < 0:
            return f"{change}. Build the update with {minor(old[name])} or the next minor version"
        if steps > 1 and role in ("control-plane", "etcd"):
            return f"{change}. Build and apply one update for each minor version in between"
    return None


def needs_drain(role: str, old: Versions, new: Versions) -> bool:
    """Return whether a machine's pods have to leave first. Containers keep running through all other changes."""
    is_deep = minor(old["kubernetes"]) != minor(new["kubernetes"]) or old["runc"] != new["runc"]
    return is_deep and role in ("control-plane", "worker")


def is_final(role: str, old: Versions, new: Versions, *, is_emulating: bool) -> bool:
    """Return whether a machine may have stored data that the old versions cannot read."""
    has_new_api = role == "control-plane" and not is_emulating and distance(old["kubernetes"], new["kubernetes"]) != 0
    return has_new_api or (role in ("control-plane", "etcd") and distance(old["etcd"], new["etcd"]) != 0)
