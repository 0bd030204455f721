"""Warnings about the cluster that each build gives before its first step."""

from __future__ import annotations

from datetime import datetime

from nodebake.builder.checks import effect, prerequisites
from nodebake.builder.site.context import Build
from nodebake.builder.site.fingerprint import digest
from nodebake.builder.site.inputs import declared_state
from nodebake.builder.util.progress import abbreviate
from nodebake.builder.util.warnings import BakeWarning


def about_objects(build: Build) -> list[BakeWarning]:
    """Check extraObjects, unless the step Charts checks them together with the charts.

    The check takes seconds, so its result is kept until the cluster changes.

    Raises:
        BakeErrors: The objects are not valid.
    """
    if not build.cluster.extra_objects or build.cluster.helm_charts:
        return []
    cluster = build.cluster
    state = digest(
        {"declared": declared_state(build), "paths": cluster.extra_objects, "names": cluster.acknowledged_warnings}
    )
    result = build.record_digests.get("objects", "last check")
    if not result or result["state"] != state:
        result = {"state": state, "warnings": [*prerequisites.check(cluster), *effect.warnings(cluster)]}
        build.record_digests.remember("objects", "last check", result)
    return [BakeWarning(*fields) for fields in result["warnings"]]


def about_deadlines(build: Build) -> list[BakeWarning]:
    """Warn if installBy has passed for any machine."""
    expired = [node.name for node in build.cluster.nodes if build.secrets.life(node.name).install_by <= build.now]
    if not expired:
        return []
    has_date = isinstance(build.cluster.install_by, datetime)
    remedy = "write a later media.installBy in the cluster file" if has_date else "run doit rekey NODE ..."
    text = (
        f"installBy has passed for {abbreviate(expired)}. Their artifacts can renew running machines and repair "
        f"control planes. Workers join only after `nodebake admit`. For a load balancer or a new cluster, {remedy}"
    )
    return [BakeWarning("install-by-passed", text)]
