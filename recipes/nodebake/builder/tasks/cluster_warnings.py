"""Warnings about the cluster that a build prints, and that the report repeats."""

from __future__ import annotations

from datetime import datetime
from functools import cache

from nodebake.builder.checks import effect, prerequisites
from nodebake.builder.tasks.context import Build
from nodebake.builder.util.progress import abbreviate


@cache
def about_objects(build: Build) -> list[str]:
    """Check extraObjects, unless the step Charts checks them together with the charts.

    Raises:
        BakeErrors: The objects are not valid.
    """
    if not build.cluster.extra_objects or build.cluster.helm_charts:
        return []
    return [*prerequisites.check(build.cluster), *effect.warnings(build.cluster)]


def about_deadlines(build: Build) -> list[str]:
    """Warn if installBy has passed for any machine."""
    expired = [node.name for node in build.cluster.nodes if build.secrets.life(node.name).install_by <= build.now]
    if not expired:
        return []
    has_date = isinstance(build.cluster.install_by, datetime)
    remedy = "write a later media.installBy in the cluster file" if has_date else "run doit rekey NODE ..."
    return [
        f"installBy has passed for {abbreviate(expired)}. Their artifacts can renew running machines and repair "
        f"control planes, but cannot install other machines or a new cluster. To install them, {remedy}"
    ]
