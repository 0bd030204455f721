"""Compare two builds by their facts, which have no secrets and can be kept in a plain file.

`doit diff` compares the machines' files instead. That needs the files of every machine, and is too slow for each build.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, fields
from functools import cache
from ipaddress import IPv4Address, IPv4Network
from typing import Any, NamedTuple

from recipes.credentials.store import Secrets
from recipes.model.cluster import Cluster, Endpoint
from recipes.report.components import Category, Component
from recipes.report.machines import ROLES, grouped

Facts = dict[str, dict[str, str]]  # topic -> name -> text to show, and after a tab a digest of what is not shown
_MACHINES = "Machines"
_SETTINGS = "Settings"
_CONTENTS = "Contents"


class Change(NamedTuple):
    """Things that have changed in the same way.

    Attributes:
        action: "added", "removed" or "changed".
        old: The value before. It is empty if there was none, or if the difference is not shown. So is `new`.
    """

    topic: str
    action: str
    old: str
    new: str
    names: Sequence[str]


class Comparison(NamedTuple):
    """The changes since an earlier generation. `since` is None for the first report."""

    since: str | None
    changes: Sequence[Change]


def facts(
    state: Mapping[str, Any], secrets: Secrets, components: Iterable[Component], *, conceal: Callable[[object], str]
) -> Facts:
    """Return the facts of a build.

    Args:
        state: Name -> value of everything that decides the generation. The value of "cluster" is the Cluster.
        conceal: Returns a keyed digest of a value that may contain secrets.
    """
    result = {
        _MACHINES: _machines(state["cluster"], secrets, cache(conceal)),
        _SETTINGS: _settings(state["cluster"], conceal),
        _CONTENTS: {name: f"\t{conceal(value)}" for name, value in state.items() if name != "cluster"},
    }
    for (category, name), variants in grouped(components, lambda item: (item.category, item.name)).items():
        versions = {component.version or component.source for component in variants}
        result.setdefault(category, {})[name] = ", ".join(sorted(versions))
    return result


def _machines(cluster: Cluster, secrets: Secrets, conceal: Callable[[object], str]) -> dict[str, str]:
    machines = {}
    for node in cluster.nodes:
        # The machines of a pool differ only in name and addresses, so they share one digest.
        rest = node._replace(name="", network=node.network._replace(addresses=()))
        addresses = " ".join(map(str, node.network.addresses))
        text = f"{ROLES[node.role]}, {addresses}{', denied' if node.denied else ''}"
        machines[node.name] = f"{text}\t{conceal((rest, secrets.life(node.name)))}"
    return machines


def _settings(cluster: Cluster, conceal: Callable[[object], str]) -> dict[str, str]:
    """Show single values. Lists and mappings may have secrets, such as password hashes or flags."""
    settings = {
        f"{name.replace('_', ' ')} settings": f"\t{conceal(value)}" for name, value in asdict(cluster.settings).items()
    }
    for field in fields(cluster):
        value = getattr(cluster, field.name)
        name = field.name.replace("_", " ")
        if isinstance(value, bool | None):
            settings[name] = str(value).lower()
        elif isinstance(value, str | int | IPv4Address | IPv4Network | Endpoint):
            settings[name] = str(value)
        elif field.name not in ("nodes", "settings"):
            settings[name] = f"\t{conceal(value)}"
    return settings


def between(before: Facts, after: Facts) -> list[Change]:
    """Return the differences, by topic."""
    names: dict[tuple[str, str, str, str], list[str]] = {}
    for topic in (_MACHINES, _SETTINGS, _CONTENTS, *Category):
        old = before.get(topic, {})
        new = after.get(topic, {})
        removed = sorted(old.keys() - new.keys(), key=lambda name: (name.rstrip("0123456789"), len(name), name))
        for name in (*new, *removed):
            if old.get(name) != new.get(name):
                names.setdefault((topic, *_difference(topic, old.get(name), new.get(name))), []).append(name)
    return [Change(*difference, changed) for difference, changed in names.items()]


def _difference(topic: str, old: str | None, new: str | None) -> tuple[str, str, str]:
    old_text, new_text = ((value or "").partition("\t")[0] for value in (old, new))
    if old is not None and new is not None:
        return ("changed", "", "") if old_text == new_text else ("changed", old_text, new_text)
    if topic == _MACHINES:  # only the role, so that a new pool is one row
        old_text, new_text = (text.partition(",")[0] for text in (old_text, new_text))
    return "added" if old is None else "removed", old_text, new_text
