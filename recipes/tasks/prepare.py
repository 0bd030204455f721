"""Prepare a build: check the secret store and the build folder, warn, and remove what killed builds left."""

from __future__ import annotations

import os
import shutil
from datetime import datetime
from pathlib import Path

from recipes.checks import effect, prerequisites
from recipes.tasks import history, lock_file, secret_files
from recipes.tasks.context import Build
from recipes.tasks.steps.admin import admin_files
from recipes.util.progress import abbreviate


def prepare_build(build: Build) -> None:
    """Generate missing secrets, print warnings, and remove temporary files of builds that were killed.

    No other build may run in this folder.

    Raises:
        BakeError: If the lock file, the store or the build folder belong to another cluster.
    """
    cluster_id = build.secrets.cluster_id
    lock_file.take_over_choices(build.store_dir, build.host.choices)
    had_lock = build.host.choices.path.exists()
    build.ownership.claim(cluster_id)
    build.follow_lock()
    _remove_temporary_files(build)
    for warning in _warnings(build, had_lock):
        build.host.progress.warn(warning)
    _ = build.mtime  # report an invalid SOURCE_DATE_EPOCH here, once


def _remove_temporary_files(build: Build) -> None:
    # Path.glob() would be slow in folders with files of thousands of machines.
    folders = [folder for folder in build.paths.folder.iterdir() if folder.is_dir()]
    in_folders = [Path(entry) for folder in folders for entry in os.scandir(folder) if entry.name.startswith(".")]
    others = [
        path
        for file in (*admin_files(build), *build.paths.checksums, build.paths.schema, build.host.choices.path)
        for path in file.parent.glob(f".{file.name}.*")
    ]
    for path in {*in_folders, *others, *build.paths.folder.glob(".update-*")}:
        path.unlink()
    for folder in build.paths.folder.glob(".verify-*"):
        shutil.rmtree(folder)


def _warnings(build: Build, had_lock: bool) -> list[str]:
    warnings: list[str] = []
    is_changed = history.check_changes(build) is not None
    if is_changed and build.cluster.extra_objects and not build.cluster.helm_charts:  # else the step Charts checks them
        warnings += prerequisites.check(build.cluster)
        warnings += effect.warnings(build.cluster)
    if build.ownership.is_restored():
        warnings.append(
            "the secret store is older than the last build, because it was restored from a backup. Machines and "
            "administrators that were rekeyed after the backup have their old keys again, which may be stolen. Run "
            "doit rekey for them again"
        )
    if build.ownership.last().number and not had_lock:
        warnings.append(
            f"the lock file {build.host.choices.path} is missing. This build selects the sources of components and the "
            "versions of Debian packages again, so payloads may differ from those of installed machines "
            "(recipes/docs/reference/pipeline.md)"
        )
    warnings += build.cluster.warnings
    warnings += secret_files.warnings(build)
    expired = [node.name for node in build.cluster.nodes if build.secrets.life(node.name).install_by <= build.now]
    if expired:
        has_date = isinstance(build.cluster.install_by, datetime)
        remedy = "write a later installBy in the cluster file" if has_date else "run doit rekey NODE ..."
        warnings.append(
            f"installBy has passed for {abbreviate(expired)}. Their artifacts can renew running machines and repair "
            f"control planes, but cannot install other machines or a new cluster. To install them, {remedy}"
        )
    return warnings
