"""Prepare a build: check the secret store and the build folder, warn, and remove what killed builds left."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from recipes.tasks import cluster_warnings, history, lock_file, secret_files
from recipes.tasks.context import Build
from recipes.tasks.steps.admin import admin_files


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
    paths = build.paths
    files = (*admin_files(build), *paths.checksums, paths.report, paths.schema, build.host.choices.path)
    others = [path for file in files for path in file.parent.glob(f".{file.name}.*")]
    for path in {*in_folders, *others, *build.paths.folder.glob(".update-*")}:
        path.unlink()
    for folder in build.paths.folder.glob(".verify-*"):
        shutil.rmtree(folder)


def _warnings(build: Build, had_lock: bool) -> list[str]:
    warnings: list[str] = []
    if history.check_changes(build) is not None:
        warnings += cluster_warnings.about_objects(build)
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
    return warnings + cluster_warnings.about_deadlines(build)
