"""Provide Debian packages with their dependencies, locked and verified, as files or unpacked.

The lock holds the name, version and SHA-256 (from the signed index) of each package. It is stored in the cluster's
lock file. If the lock exists and the cache has all its packages, apt does not run.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any

from debian.debian_support import Version

from recipes.model.cluster import Arch, Cluster
from recipes.model.files import Fetched, Origin
from recipes.sources.build_host import BuildHost
from recipes.sources.debian import apt
from recipes.sources.debian.apt import Deb, Scope
from recipes.sources.http_client import NotServed
from recipes.util.errors import BakeError
from recipes.util.hashing import hash_file
from recipes.util.workers import CORES

SECTION = "packages"  # section of the lock file that holds the locks


def obtain(names: Sequence[str], arch: Arch, cluster: Cluster, build_host: BuildHost) -> list[Fetched]:
    """Return the named packages and all their dependencies, as verified .deb files.

    The result is sorted by package name. The first call resolves the packages and stores the lock. Later calls use
    the lock. A locked version may be missing from both the cache and the mirror. With `packages: locked`, that is an
    error. Otherwise all packages are resolved again, and a warning shows the old and new version of each change.

    Raises:
        BakeError: apt, a mirror or Debian's archive keys are missing, or a downloaded file has a wrong digest.
    """
    strict = cluster.packages == "locked"
    return _locked(names, "whole", arch, build_host, cluster.debian_mirror, strict, firmware=cluster.has_os_image)


def obtain_alone(names: Sequence[str], arch: Arch, cluster: Cluster, build_host: BuildHost) -> list[Fetched]:
    """Return the named packages without their dependencies. Otherwise the same as obtain()."""
    return _locked(names, "only", arch, build_host, cluster.debian_mirror, cluster.packages == "locked")


def refresh(
    selections: Iterable[tuple[Sequence[str], Scope]], arch: Arch, cluster: Cluster, build_host: BuildHost
) -> list[str]:
    """Lock the mirror's current versions. Return a line for each package that changes.

    Args:
        selections: The names and the scope of each lock.

    Raises:
        BakeError: The mirror cannot be used, or has older versions than a lock. No lock has changed then.
    """
    locks = {}
    differences: set[str] = set()
    with apt.connect(arch, cluster.debian_mirror, build_host, firmware=cluster.has_os_image) as archive:
        for names, scope in selections:
            key = _lock_key(names, scope, arch)
            before = [Deb(**fields) for fields in build_host.choices.get(SECTION, key) or ()]
            debs = archive.resolve(sorted(set(names)), scope)
            _refuse_downgrades(before, debs, archive)
            changes = list(_differences(before, debs))
            if changes:
                _download_resolved(debs, archive, build_host)
                locks[key] = [asdict(deb) for deb in debs]
            if before:
                differences.update(changes)
    build_host.choices.update({SECTION: locks})
    return sorted(differences)


def seccomp_headers(arch: Arch, build_host: BuildHost, mirror: str | None = None) -> AbstractContextManager[Path]:
    """Unpack Debian 13's libseccomp-dev into a temporary directory, which exists until the `with` block ends.

    The directory contains usr/include, usr/lib/<triplet>/libseccomp.a and the library's .pc file. The static library
    needs no symbol newer than glibc 2.34, so it also links on Debian 12 (gcc 12).
    """
    return _unpacked(_locked(["libseccomp-dev"], "only", arch, build_host, mirror, False), build_host)


def unpacked(
    names: Sequence[str], scope: Scope, arch: Arch, cluster: Cluster, build_host: BuildHost
) -> AbstractContextManager[Path]:
    """Unpack packages of Debian 13 into a temporary directory, which exists until the `with` block ends.

    The packages are not installed: none of their scripts run.
    """
    strict = cluster.packages == "locked"
    return _unpacked(_locked(names, scope, arch, build_host, cluster.debian_mirror, strict), build_host)


def static_program(
    package_name: str, name: str, arch: Arch, build_host: BuildHost, mirror: str | None = None
) -> Fetched:
    """Return a statically linked program from /usr/bin of a package of Debian 13."""
    [package] = _locked([package_name], "only", arch, build_host, mirror, False)
    with _unpacked([package], build_host) as folder:
        program = folder / "usr/bin" / name
        size = program.stat().st_size
        sha256 = hash_file(program)
        return Fetched(name, build_host.cache.add(program, sha256), sha256, size, package.origin)


def _locked(
    names: Sequence[str],
    scope: Scope,
    arch: Arch,
    build_host: BuildHost,
    mirror: str | None,
    strict: bool,
    *,
    firmware: bool = False,
) -> list[Fetched]:
    """Return the locked packages, from the cache or from the mirror. If there is no lock, resolve and lock them first.

    Raises:
        NotServed: The mirror lacks a package. If the package is a locked version and `strict` is false, all packages
            are resolved again instead.
    """
    cache = build_host.cache
    wanted = sorted(set(names))
    key = _lock_key(wanted, scope, arch)
    remembered: list[dict[str, Any]] | None = build_host.choices.get(SECTION, key)
    debs = [Deb(**fields) for fields in remembered or ()]
    missing = [deb for deb in debs if cache.find(deb.sha256) is None]
    if remembered is None or missing:
        with apt.connect(arch, mirror, build_host, firmware=firmware) as archive:
            if remembered is None:
                debs = archive.resolve(wanted, scope)
                missing = [deb for deb in debs if cache.find(deb.sha256) is None]
            if unavailable := archive.download(missing, cache):
                if strict or remembered is None:
                    raise NotServed(
                        f"cannot download {', '.join(map(str, unavailable))}: the mirror does not have them",
                        where=archive.main,
                        remedy="set `debianMirror:` to a mirror that has them, or allow other versions with"
                        " `packages: current`",
                    )
                before = debs
                debs = archive.resolve(wanted, scope)
                _download_resolved(debs, archive, build_host)
                for difference in _differences(before, debs):
                    build_host.progress.warn(f"the mirror no longer has all locked packages: {difference}")
        build_host.choices.remember(SECTION, key, [asdict(deb) for deb in debs])
    return [
        Fetched(deb.file, cache.path(deb.sha256), deb.sha256, deb.size, Origin(deb.name, deb.version, "debian"))
        for deb in debs
    ]


def _lock_key(names: Sequence[str], scope: Scope, arch: Arch) -> str:
    return " ".join([arch, scope, *sorted(set(names))])


def _download_resolved(debs: Sequence[Deb], archive: apt.Archive, build_host: BuildHost) -> None:
    missing = [deb for deb in debs if build_host.cache.find(deb.sha256) is None]
    if unavailable := archive.download(missing, build_host.cache):
        raise NotServed(
            f"cannot download {unavailable[0]}: the mirror's index lists it, but the file is missing",
            where=archive.main,
            remedy="run doit again later, or set `debianMirror:` to another mirror",
        )


def _refuse_downgrades(before: Iterable[Deb], after: Iterable[Deb], archive: apt.Archive) -> None:
    """Raise BakeError for an older version. Otherwise an outage of the security archive would undo its updates."""
    locked = {deb.name: deb.version for deb in before}
    for deb in after:
        if Version(deb.version) < Version(locked.get(deb.name, deb.version)):
            raise BakeError(
                f"the mirror has {deb}, which is older than the locked {locked[deb.name]}",
                where=archive.main,
                remedy=f"use a mirror that is up to date, and that has {apt.SECURITY} beside it",
            )


def _differences(before: Iterable[Deb], after: Iterable[Deb]) -> Iterator[str]:
    """Yield one message for each package whose version changed: "haproxy 3.0.11-1 -> 3.0.12-1"."""
    old = {deb.name: deb.version for deb in before}
    new = {deb.name: deb.version for deb in after}
    for name in sorted(old | new):
        if old.get(name) != new.get(name):
            yield f"{name} {old.get(name, 'not needed')} -> {new.get(name, 'not needed')}"


@contextmanager
def _unpacked(packages: Sequence[Fetched], build_host: BuildHost) -> Iterator[Path]:
    """Unpack packages, without installing them, into a directory that exists until the `with` block ends.

    The unpacked files are not kept for later runs, because only the packages have digests to verify.
    """
    with build_host.cache.temporary_folder() as temporary:
        folder = temporary / "files"
        folder.mkdir()
        with ThreadPoolExecutor(CORES) as pool:
            list(pool.map(lambda package: unpack(package, folder), packages))
        folder.chmod(0o755)
        yield folder


def unpack(package: Fetched, folder: Path) -> None:
    """Unpack a package into a folder, without installing it.

    Raises:
        BakeError: dpkg-deb is missing or fails.
    """
    apt.require_program("dpkg-deb", "dpkg")
    result = subprocess.run(["dpkg-deb", "--extract", package.path, folder], capture_output=True, text=True)
    if result.returncode:
        raise BakeError(
            f"cannot unpack this Debian package: {apt.first_line(result.stderr)[:500]}",
            where=package.path,
            remedy="remove the file and run doit again",
        )
