"""Prepare a build: check the secret store and the build folder, warn, and remove what killed builds left."""

import os
from contextlib import ExitStack
from pathlib import Path

from nodebake.builder.checks import advisories, endorsements
from nodebake.builder.site import expired_media, history, receipts, secret_files, site_version, stored_files
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.steps.admin import admin_files
from nodebake.builder.util.locks import locked
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning


def prepare_build(build: Build, is_update: bool = False) -> None:
    """Generate missing secrets, print warnings, and remove temporary files of builds that were killed.

    Only an update renews certificates and reads a receipt, so that other builds of a commit always give the same bytes.
    No other build may run in this folder.

    Raises:
        BakeError: If the history, the store or the build folder belong to another cluster, an image would contain
            secrets, or a secret file is outdated.
    """
    secret_files.check_image_folders(build)
    if is_update:
        build.renew_certificates()
    stored_files.check(build)
    history.replace_revoked(build)
    build.ownership.claim(build.secrets)
    stored_files.announce(build)
    if is_update:
        receipts.take(build)
    build.follow_lock()
    _remove_temporary_files(build)
    history.check_changes(build)
    for warning in _warnings(build):
        build.host.progress.warn(warning)
    for note in advisories.age_notes(build.now):
        build.host.progress.note(note)
    _ = build.mtime  # report an invalid SOURCE_DATE_EPOCH here, once


def _remove_temporary_files(build: Build) -> None:
    paths = build.paths
    with ExitStack() as stack:
        # Earlier sites of this command may still be writing the lock file or their bundles.
        for shared in filter(Path.is_dir, (paths.shared_updates, build.host.choices.path.parent)):
            stack.enter_context(locked(shared))
        # Path.glob() would be slow in folders with files of thousands of machines.
        folders = [folder for folder in paths.folder.iterdir() if folder.is_dir()]
        in_folders = [Path(entry) for folder in folders for entry in os.scandir(folder) if entry.name.startswith(".")]
        site_files = (build.host.choices.path, build.ownership.id_path, build.ownership.history_path)
        for_admins = (*admin_files(build), *paths.rotation_kubeconfigs.values())
        files = (*for_admins, *paths.checksums, paths.report, paths.schema, *site_files)
        others = [path for file in files for path in file.parent.glob(f".{file.name}.*")]
        for path in {*in_folders, *others}:
            path.unlink()


def _warnings(build: Build) -> list[BakeWarning]:
    warnings = []
    if build.ownership.history().records and not build.host.choices.path.exists():
        text = (
            f"the lock file {build.host.choices.path} is missing. This build selects the sources of components and the "
            "versions of Debian packages again, so payloads may differ from those of installed machines "
            "(recipes/docs/git-and-ci.md)"
        )
        warnings.append(BakeWarning(Kind.NO_LOCK_FILE, text))
    warnings += site_version.warnings(history.with_base(build, build.ownership.history()))
    warnings += history.revocation_warnings(build)
    warnings += build.cluster.warnings
    warnings += advisories.warnings(build.cluster)
    warnings += endorsements.check(build.cluster, build.newest_secrets)
    warnings += secret_files.warnings(build, may_download=True)
    return warnings + expired_media.warnings(build)
