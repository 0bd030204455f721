"""Warn about components that lack security fixes."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import date, datetime
from pathlib import Path
from typing import Any

import yaml

from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.versions import numbers, setting
from nodebake.builder.sources.components import Component, used_components, versions_of
from nodebake.builder.util.portable_yaml import LOADER
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

ADVISORIES = Path(__file__).with_suffix(".yaml")
_CURRENT_DAYS = 90


def affecting(component: Component) -> dict[str, str]:
    """Return the known advisories of a component's version: ID -> the release with the fix."""
    fixes = _read().get(component.name, {})
    return {name: fix for fix, names in fixes.items() if numbers(component.version) < numbers(fix) for name in names}


def age_notes(now: datetime) -> Iterator[str]:
    """Yield a line if the list is so old that its silence says little."""
    reviewed = date.fromisoformat(str(_read()["reviewed"]))
    if (now.date() - reviewed).days > _CURRENT_DAYS:
        yield (
            f"Nodebake's list of security advisories is from {reviewed}, so it lacks later ones. "
            "Upgrade Nodebake, or scan the bills of materials (recipes/docs/files.md#scan-for-vulnerabilities)."
        )


def warnings(cluster: Cluster) -> Iterator[BakeWarning]:
    """Warn about each used component that has known advisories, or that `versions` holds back."""
    defaults = versions_of(replace(cluster, versions=()))
    for name, component in used_components(cluster).items():
        if advisories := affecting(component):
            fix = max(advisories.values(), key=numbers)
            yield BakeWarning(
                Kind.ADVISORIES,
                f"{name} {component.version} has known security advisories: {', '.join(advisories)}. "
                f"Set {setting(name)} to {fix} or later in the cluster file (recipes/docs/update-the-cluster.md)",
                f"{name}-{fix}",  # with the fix, so that an acknowledgement hides no later advisory
            )
        elif numbers(component.version) < numbers(defaults[name]):
            yield BakeWarning(
                Kind.UNTESTED_VERSION,
                f"{setting(name)} is {component.version}, but Nodebake's default is {defaults[name]}. "
                "Remove the key to get the newer release",
                name,
            )


def _read() -> dict[str, Any]:
    return dict(yaml.load(ADVISORIES.read_bytes(), Loader=LOADER))  # noqa: S506 - safe
