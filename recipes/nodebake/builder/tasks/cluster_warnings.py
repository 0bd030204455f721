"""Warnings about the cluster that each build gives before its first step."""

from __future__ import annotations

from datetime import datetime

from nodebake.builder.site.context import Build
from nodebake.builder.util.progress import abbreviate
from nodebake.builder.util.warnings import BakeWarning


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
