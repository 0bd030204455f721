"""Implement `doit export` and `doit import`. Neither command creates the secret store."""

import hashlib
import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from nodebake.builder.addons import HELM
from nodebake.builder.artifacts.operating_system import image as system_image
from nodebake.builder.checks import advisories
from nodebake.builder.checks.machine_files import added, containerd
from nodebake.builder.checks.objects import named_images
from nodebake.builder.formats import split
from nodebake.builder.formats.archive import Blob
from nodebake.builder.site import secret_files
from nodebake.builder.site.context import Build
from nodebake.builder.sources import binaries, cache_key, charts, export_file, images, wheels
from nodebake.builder.sources.build_host import IMPORTED, BuildHost
from nodebake.builder.sources.components import components_of
from nodebake.builder.sources.debian.versions import security_status
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.tasks import debian_versions, stops
from nodebake.builder.tasks.kept_checks import recall_or_examine
from nodebake.builder.tasks.steps.charts import needed_programs, obtain_and_check
from nodebake.builder.tasks.steps.settings import FilesCheck, native_programs
from nodebake.builder.tasks.steps.sources import Binaries
from nodebake.builder.util.errors import BakeError, BakeErrors, os_errors
from nodebake.builder.util.hashing import sha256_of
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol.artifacts import pieces
from nodebake.protocol.artifacts.manifest import Part

_CHECKERS = ("kubernetes", "etcd")  # the build host runs these components to check settings and objects
_CARRIERS = "carriers"  # section of an export's record: SHA-256 (hex) of a file -> the export that carried the file
_ACCEPT_OLDER = "olderExport"  # for `doit accept=`


def write_export(build: Build, base: str | None = None, sites: Sequence[Build] = ()) -> None:
    """Download what builds of the cluster file need, and write it into one file. Print the file's SHA-256.

    Args:
        base: SHA-256 (hex) of an earlier export. Leave out the files that a site has after importing that export.
        sites: Export for all these sites, which share the lock file of `build`. The first is `build`.
    """
    host = build.host
    if host.imported:
        remedy = f'export on the connected host. If this is that host, remove the section "{IMPORTED}" from this file'
        raise BakeError(
            "cannot export: this site directory builds from an import", where=host.choices.path, remedy=remedy
        )
    owner = "sites" if sites else build.cluster.name
    records = host.build / f"{owner}.exports"  # lists the content of each export so far. `doit clean` keeps it
    carriers = _carriers(records, base.lower()) if base else {}
    sites = sites or [build]
    max_file_size = min(filter(None, (site.cluster.max_file_size for site in sites)), default=None)
    for site in sites:
        site.examine_host()
    for leftover in host.build.glob(".*-export*.tar*"):  # of killed exports. The build lock excludes running ones
        leftover.unlink()
    suffix = f"-after-{base.lower()[:12]}" if base else ""  # the base must not be overwritten
    path = host.build / f"{owner}-export{suffix}.tar"
    nodebake = hashlib.sha256(wheels.own_wheel()).hexdigest()
    with host.cache.temporary_folder() as folder:
        downloads = {file.name: file for site in sites for file in _downloads(site)}
        _report_warnings(sites)
        needed = sorted([nodebake, *downloads])
        files = {export_file.DOWNLOADS + name: file for name, file in downloads.items() if name not in carriers}
        if nodebake not in carriers:  # all wheels or none, because pip installs from one export
            wheels.collect(folder, host)
        files |= {f"wheels/{file.name}": file for file in folder.iterdir()}
        blobs = [Blob(Part(name, sha256_of(file), file.stat().st_size), file) for name, file in sorted(files.items())]
        lock = host.choices.read()
        manifest = export_file.Manifest(
            created=build.now,
            nodebake=nodebake,
            lock=lock,
            verified={(name, key) for name in lock for key in lock[name] if LockEntry(host, name, key).verified()},
            parts=[blob.part for blob in blobs],
            omitted={name: carriers[name] for name in needed if name in carriers},
        )
        digest = export_file.write(path, manifest, blobs, host, max_file_size)
    title = f"{_date(build.now)}: {path.name}, SHA-256 {digest}"
    StateFile(records / digest).replace({_CARRIERS: dict.fromkeys(needed, title) | manifest.omitted})
    print(f"Wrote {path} ({split.describe(path)}). {security_status(host.choices)}")
    if max_file_size:
        print(f"Copy all pieces and {path.name}{export_file.CHECKSUMS} into one directory, and import the first piece.")
    print(f"Transfer its SHA-256 separately from the file: {digest}")


def _report_warnings(sites: Sequence[Build]) -> None:
    """Print warnings, and raise BakeErrors with the stops of all sites.

    The connected host runs no build, and inside the air gap another version would cost another trip.
    """
    errors = []
    for site in sites:
        of_file = [warning for warning in site.cluster.warnings if warning.stops]
        for warning in (*of_file, *advisories.warnings(site.cluster), *secret_files.warnings(site)):
            site.host.progress.warn(warning)
        errors += stops.as_errors(site.cluster, site.host.progress.warning_log.stops())
    if errors:
        raise BakeErrors(errors)


def _carriers(folder: Path, base: str) -> dict[str, str]:
    """Return the record of an earlier export, or raise BakeError."""
    records = {path.name: path for path in folder.glob("*")}
    if base not in records:
        raise BakeError(
            f"cannot use base={base}: this site directory has no record of an export with that SHA-256",
            where=folder,
            remedy=f'use the 64 digits in the section "{IMPORTED}" of the inside host\'s lock file, or omit base=',
        )
    return StateFile(records[base]).section(_CARRIERS)


def _date(time: datetime) -> str:
    return f"{time.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"


def _downloads(build: Build) -> Iterator[Path]:
    """Download and lock everything, and yield the files in the cache. The importing host builds the rest from them."""
    cluster = build.cluster
    host = build.host
    files = debian_versions.packages_of_all_roles(build)
    if native := native_arch():
        for name in (*_CHECKERS, containerd.NAME) if added.needs_containerd(cluster) else _CHECKERS:
            files += binaries.obtain(components_of(cluster)[name], native, host)
    if added.samples(cluster):
        FilesCheck(build).run(None)
    chart_images = obtain_and_check(build, partial(recall_or_examine, build)).images if needed_programs(cluster) else {}
    if cluster.helm_charts:
        yield native_programs(build, [HELM])[HELM]
        yield from (charts.obtain(chart, host) for chart in cluster.helm_charts if not chart.file)
    obtained = []
    for arch in sorted({arch for _, arch in cluster.payloads}):
        if cluster.extra_packages or cluster.local_packages:  # inside the air gap, their errors would cost another trip
            system_image.obtain(cluster, arch, host)
        files += Binaries(build).obtain(arch)
        for image in images.obtain(cluster, arch, host, (), chart_images):
            obtained.append(image)
            if image.origin.version and not image.reference.startswith(images.OURS):  # from a registry
                yield from (blob.path for blob in image.blobs)
    # Inside the air gap, a missing image would cost another trip.
    for warning in named_images.check(cluster, obtained, ignored=(f"{images.OURS}/*",), of_charts=chart_images):
        host.progress.warn(warning)
    yield from (file.path for file in files)


def import_export(build: Build, name: str, sha256: str) -> None:
    """Verify an export, and fill the cache from it. The lock file changes last, so a failure changes no build."""
    host = build.host
    if not re.fullmatch("[0-9a-fA-F]{64}", sha256):
        remedy = "run doit import FILE SHA256, with the 64 digits that doit export printed"
        raise BakeError("cannot import: the SHA-256 is malformed", remedy=remedy)
    cache_key.require_stored(host.cache.key_file)
    path = Path(name)
    digest = sha256.lower()
    remedy = "specify a regular file that you can read"
    with os_errors("cannot import this file", where=path, remedy=remedy), pieces.open_joined(path) as file:
        manifest = export_file.verify(file, digest, host)
        created = _date(manifest.created)
        _check(path, manifest, created, host)
        export_file.unpack(file, manifest, host)
    for section, entries in manifest.lock.items():
        for key, value in entries.items():
            if (section, key) in manifest.verified:
                LockEntry(host, section, key).mark_verified(value)
    host.choices.replace({**manifest.lock, IMPORTED: {"created": created, "sha256": digest}})
    print(f"Imported the export of {created}. {security_status(host.choices)}")
    print(
        f"This site directory downloads nothing. Next: {'doit update' if build.ownership.id_path.exists() else 'doit'}"
    )


def _check(path: Path, manifest: export_file.Manifest, created: str, host: BuildHost) -> None:
    if created < host.imported and _ACCEPT_OLDER not in host.accepted:
        raise BakeError(
            f"cannot import the export of {created}: this site directory has the newer export of {host.imported}",
            where=path,
            remedy=f"use the newest export. To go back, and lose security fixes, add accept={_ACCEPT_OLDER}",
        )
    nodebake = hashlib.sha256(wheels.own_wheel()).hexdigest()
    if bases := sorted(
        {base for name, base in manifest.omitted.items() if name != nodebake and not host.cache.find(name)}
    ):
        permission = f" with accept={_ACCEPT_OLDER}" if bases[0] < host.imported else ""  # a title begins with its date
        raise BakeError(
            "\n  ".join(["cannot import this export: it needs files from these earlier exports:", *bases]),
            where=path,
            remedy=f"import those in this order{permission}, and then this export. Or export again without base=",
        )
    if manifest.nodebake != nodebake:
        problem = "cannot import this export: another Nodebake version wrote it, and may need other downloads"
        raise BakeError(problem, where=path, remedy=export_file.INSTALL)
