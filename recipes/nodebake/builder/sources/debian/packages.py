"""Provide Debian packages with their dependencies, locked and verified, as files or unpacked.

The lock file holds the name, version and SHA-256 of each package. Each build host compares them once with Debian's
signed index. After that, apt only runs if the cache lacks a package. Only versions.py replaces locked versions.
"""

import shutil
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

from nodebake.builder.model.cluster import Arch, Cluster, LocalPackage
from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import apt
from nodebake.builder.sources.debian.apt import Deb, Scope
from nodebake.builder.sources.http.http_client import NotServed
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.statefile import StateFile
from nodebake.builder.util.workers import CORES

SECTION = "packages"  # section of the lock file that holds the locks
SECCOMP = "libseccomp-dev"
ACCEPT_UNLISTED = "unlistedPackages"  # for `doit accept=`
_OTHER_MIRRORS = (
    "set `downloads.debianMirror` and `downloads.debianSecurityMirror` to snapshots that have the locked versions, "
    "or take Debian's current versions with os=current"
)


class Request(NamedTuple):
    """Packages that are resolved together. Each request has one entry in the lock file."""

    names: tuple[str, ...]
    scope: Scope
    arch: Arch
    local: tuple[LocalPackage, ...] = ()  # the result has only their dependencies

    @classmethod
    def of(cls, names: Iterable[str], scope: Scope, arch: Arch, local: Iterable[LocalPackage] = ()) -> Request:
        return cls(tuple(sorted(set(names))), scope, arch, tuple(local))

    @property
    def key(self) -> str:
        return " ".join([self.arch, self.scope, *self.names, *sorted(map(str, self.local))])

    @property
    def apt_arguments(self) -> list[str]:
        return [*self.names, *(str(package.path) for package in self.local)]

    def entry(self, build_host: BuildHost) -> LockEntry:
        return LockEntry(build_host, SECTION, self.key)


def obtain(names: Sequence[str], arch: Arch, cluster: Cluster, build_host: BuildHost) -> list[Fetched]:
    """Return the named packages and all their dependencies in the locked versions, as .deb files sorted by name.

    Raises:
        BakeError: The mirror is needed and unusable, lacks a locked version, or does not confirm the lock file.
    """
    return obtain_request(Request.of(names, "whole", arch), cluster, build_host)


def obtain_alone(names: Sequence[str], arch: Arch, cluster: Cluster, build_host: BuildHost) -> list[Fetched]:
    """Return the named packages without their dependencies. Otherwise the same as obtain()."""
    return obtain_request(Request.of(names, "only", arch), cluster, build_host)


def obtain_local(package: LocalPackage, build_host: BuildHost) -> Fetched:
    """Copy one of the operator's packages into the cache. Raise BakeError if it is damaged or has just changed."""
    cache = build_host.cache
    if cache.find(package.sha256) is None:
        with cache.temporary() as copy:
            shutil.copyfile(package.path, copy)
            listing = subprocess.run(["dpkg-deb", "--contents", copy], capture_output=True)
            if listing.returncode or hash_file(copy) != package.sha256:
                problem = "cannot use this package: it is damaged, or has changed during the build"
                raise BakeError(problem, where=package.path, remedy="obtain the file again")
            cache.add(copy, package.sha256)
    path = cache.path(package.sha256)
    origin = Origin(package.name, package.version, "operator")
    return Fetched(package.path.name, path, package.sha256, path.stat().st_size, origin)


def choose(request: Request, archive: apt.Archive, build_host: BuildHost) -> list[dict[str, Any]]:
    """Download the mirror's current versions. Return the entry for the lock file, which the caller stores."""
    debs = archive.choose(request.apt_arguments, request.scope)
    _download(
        debs, archive, build_host, remedy="run doit again later, or set `downloads.debianMirror` to another mirror"
    )
    value = [asdict(deb) for deb in debs]
    request.entry(build_host).mark_verified(value)
    return value


@contextmanager
def reading(choices: StateFile) -> Iterator[None]:
    """Raise BakeError if the block finds that the lock file's Debian packages have the wrong structure."""
    try:
        yield
    except TypeError, LookupError, AttributeError:
        problem = "cannot use the lock file: an entry for Debian's packages is malformed"
        raise BakeError(problem, where=choices.path, remedy="restore the file from version control") from None


def seccomp_headers(arch: Arch, build_host: BuildHost, cluster: Cluster | None = None) -> AbstractContextManager[Path]:
    """Unpack Debian 13's libseccomp-dev into a temporary directory, which exists until the `with` block ends.

    The directory contains usr/include, usr/lib/<triplet>/libseccomp.a and the library's .pc file. The static library
    needs no symbol newer than glibc 2.34, so it also links on Debian 12 (gcc 12).
    """
    return _unpacked(obtain_request(Request.of([SECCOMP], "only", arch), cluster, build_host), build_host)


def unpacked(
    names: Sequence[str], scope: Scope, arch: Arch, cluster: Cluster, build_host: BuildHost
) -> AbstractContextManager[Path]:
    """Unpack packages of Debian 13 into a temporary directory, which exists until the `with` block ends.

    The packages are not installed: none of their scripts run.
    """
    return _unpacked(obtain_request(Request.of(names, scope, arch), cluster, build_host), build_host)


def static_program(package_name: str, name: str, arch: Arch, build_host: BuildHost, cluster: Cluster) -> Fetched:
    """Return a statically linked program from /usr/bin of a package of Debian 13."""
    [package] = obtain_alone([package_name], arch, cluster, build_host)

    def extract() -> Path:
        with _unpacked([package], build_host) as folder:
            program = folder / "usr/bin" / name
            return build_host.cache.add(program, hash_file(program))

    path = build_host.cache.derived(["program", package.sha256, name], extract)
    return Fetched(name, path, path.name, path.stat().st_size, package.origin)


def obtain_request(request: Request, cluster: Cluster | None, build_host: BuildHost) -> list[Fetched]:
    """Return the locked packages, from the cache or the mirror. Lock them first if the lock file lacks the request."""
    cache = build_host.cache
    entry = request.entry(build_host)
    if entry.claimed() is None:
        with apt.connect(request.arch, cluster, build_host) as archive:
            entry.replace(choose(request, archive, build_host))
    verified = entry.verified()
    with reading(build_host.choices):
        debs = [Deb(**fields) for fields in verified or entry.claimed()]
    if not verified or not all(cache.find(deb.sha256) for deb in debs):
        with apt.connect(request.arch, cluster, build_host) as archive:
            if not verified:
                debs = _verify(request, debs, archive, build_host)
            _download(debs, archive, build_host, remedy=_OTHER_MIRRORS)
    return [
        Fetched(deb.file, cache.path(deb.sha256), deb.sha256, deb.size, Origin(deb.name, deb.version, "debian"))
        for deb in debs
    ]


def is_cached(request: Request, build_host: BuildHost) -> bool:
    """Return whether obtain_request() needs no mirror."""
    debs = request.entry(build_host).verified()
    return bool(debs) and all(build_host.cache.find(deb["sha256"]) for deb in debs)


def _verify(request: Request, debs: list[Deb], archive: apt.Archive, build_host: BuildHost) -> list[Deb]:
    """Compare locked packages with the signed index. Return them with their present paths on the mirror."""
    entry = request.entry(build_host)
    try:
        listed = archive.look_up(request.apt_arguments, request.scope, debs)
    except apt.Unresolvable as error:
        digests = archive.digests([deb.name for deb in debs])
        unlisted = [str(deb) for deb in debs if str(deb) not in digests]
        if not unlisted or any(digests.get(str(deb), deb.sha256) != deb.sha256 for deb in debs):
            raise entry.refusal("contradicts Debian's signed index") from error
        if ACCEPT_UNLISTED in build_host.accepted:
            return debs
        raise BakeError(
            f"cannot verify the lock file: Debian's signed index does not list "
            f"{', '.join(unlisted)}{_security_hint(archive)}",
            where=build_host.choices.path,
            remedy=f"{_OTHER_MIRRORS}. If you trust everyone who changed the lock file, add accept={ACCEPT_UNLISTED}",
        ) from error
    if list(map(_identity, listed)) != list(map(_identity, debs)):
        raise entry.refusal("contradicts Debian's signed index")
    entry.mark_verified([asdict(deb) for deb in debs])
    return listed


def _identity(deb: Deb) -> Deb:
    """Return a package without its location, which changes when a point release takes over a security update."""
    return replace(deb, path=deb.file, security=False)


def _download(debs: Sequence[Deb], archive: apt.Archive, build_host: BuildHost, *, remedy: str) -> None:
    missing = [deb for deb in debs if build_host.cache.find(deb.sha256) is None]
    if unavailable := archive.download(missing, build_host.cache):
        names = ", ".join(map(str, unavailable))
        problem = f"cannot download {names}: the mirror does not have these versions{_security_hint(archive)}"
        raise NotServed(problem, where=archive.main, remedy=remedy)


def _security_hint(archive: apt.Archive) -> str:
    return f", and {archive.security_problem}" if archive.security_problem else ""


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
        BakeError: dpkg-deb fails.
    """
    result = subprocess.run(["dpkg-deb", "--extract", package.path, folder], capture_output=True, text=True)
    if result.returncode:
        raise BakeError(
            f"cannot unpack this Debian package: {apt.first_line(result.stderr)[:500]}",
            where=package.path,
            remedy="remove the file and run doit again",
        )
