"""Choose one set of Debian versions for each architecture. The operating system and all payloads share that set."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from nodebake.builder.model.cluster import Cluster
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import apt, packages
from nodebake.builder.sources.debian.apt import Deb
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.statefile import StateFile
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

# Section of the lock file: architecture -> "securityIndex", and the keys of the "requests" that machines get.
# A shared lock file has "requests of SITE" for each site.
SECTION = "debian"
_OF_SITE = "requests of "


def choose(
    shipped: Sequence[Request],
    tools: Sequence[Request],
    cluster: Cluster,
    host: BuildHost,
    *,
    refresh: bool,
    check: Callable[[dict[str, str]], None],
) -> list[str]:
    """Lock the requests that the lock file lacks. Return a line for each package that changes on the machines.

    Args:
        shipped: The packages that machines get.
        tools: The packages that only the build host uses.
        refresh: Replace all locked versions with the mirror's current ones. Only this refuses an expired index.
        check: Gets the next result of debian_versions() if that differs, and may refuse it with BakeError.

    Raises:
        BakeError: The mirror or its security index is unusable, or a package would have two versions. The lock file
            is then unchanged.
    """
    before = debian_versions(host.choices, host.site)
    locked = {} if refresh else host.choices.section(packages.SECTION)
    indexes = {} if refresh else _security_indexes(host.choices)
    requests = list(dict.fromkeys([*shipped, *tools]))
    sets: dict[str, Any] = {}
    shared = host.choices.section(SECTION) if host.site else {}

    def entry(arch: str, keys: list[str]) -> dict[str, Any]:
        return {**shared.get(arch, {}), "securityIndex": asdict(indexes[arch]), _requests_of(host.site): keys}

    # Other sites may have other architectures. After an import, the site could not choose their versions again.
    if host.imported or host.site:
        sets = {arch: entry(arch, []) for arch in indexes}
    for arch in sorted({request.arch for request in requests}):
        keys = sorted({request.key for request in shipped if request.arch == arch})
        is_new = bool(keys) and arch not in indexes
        missing = [request for request in requests if request.arch == arch and (is_new or request.key not in locked)]
        if missing:
            with apt.connect(arch, cluster, host) as archive:
                archive.require_security_index(current=refresh)
                index = archive.security_index
                chosen = {request.key: packages.choose(request, archive, host) for request in missing}
            keeps_versions = not chosen.keys() >= set(keys)
            indexes[arch] = min(index, indexes[arch]) if keeps_versions else index
            locked |= chosen
        if keys:
            require_one_version(keys, locked, host.choices)
            sets[arch] = entry(arch, keys)
    after = _versions(sets, locked, host.choices, host.site)
    if after != before:
        check(after)
    host.choices.replace({packages.SECTION: locked, SECTION: sets})
    _warn_about_old_index(host)
    return list(_differences(before, after)) if before else []


def debian_versions(choices: StateFile, site: str) -> dict[str, str]:
    """Return the locked version of each package that machines get: "amd64/openssl" -> "3.5.4-1~deb13u1".

    Args:
        site: The value of BuildHost.site.
    """
    return _versions(choices.section(SECTION), choices.section(packages.SECTION), choices, site)


def other_sites(choices: StateFile, site: str) -> list[str]:
    """Return the names of the other sites that have packages in a shared lock file."""
    keys = {key for entry in choices.section(SECTION).values() for key in entry} - {_requests_of(site)}
    return sorted(key.removeprefix(_OF_SITE) for key in keys if key.startswith(_OF_SITE))


def _requests_of(site: str) -> str:
    return _OF_SITE + site if site else "requests"


def _versions(sets: Mapping[str, Any], locked: Mapping[str, Any], choices: StateFile, site: str) -> dict[str, str]:
    versions: dict[str, str] = {}
    with packages.reading(choices):
        for arch, entry in sets.items():
            keys = entry.get(_requests_of(site), ()) if site else entry["requests"]
            versions |= {f"{arch}/{deb.name}": deb.version for deb in _debs(keys, locked, choices)}
    return versions


def security_status(choices: StateFile) -> str:
    """Return a sentence for summary and report about the oldest security index from which versions were chosen."""
    index = min(_security_indexes(choices).values(), default=None)
    if index is None:
        return "Debian package versions have not been selected yet."
    if index.current:
        return f"Debian's packages have the security fixes up to {index.date}."
    reason = f"the security index of {index.date} had expired" if index.date else "the security index was missing"
    return f"Debian's packages may lack security fixes: {reason}."


def _warn_about_old_index(host: BuildHost) -> None:
    """Warn if the locked versions were chosen without a current security index."""
    index = min(_security_indexes(host.choices).values(), default=None)
    if index and not index.current:
        command = "export" if host.imported else "update"
        text = f"{security_status(host.choices)} With a current mirror, run: doit {command} os=current"
        host.progress.warn(BakeWarning(Kind.OLD_SECURITY_INDEX, text, index.date[:10] or "missing"))


def _security_indexes(choices: StateFile) -> dict[str, apt.SecurityIndex]:
    with packages.reading(choices):
        return {arch: apt.SecurityIndex(**entry["securityIndex"]) for arch, entry in choices.section(SECTION).items()}


def _debs(keys: Iterable[str], locked: Mapping[str, Any], choices: StateFile) -> list[Deb]:
    with packages.reading(choices):
        return [Deb(**fields) for key in keys for fields in locked.get(key, ())]


def require_one_version(keys: Iterable[str], locked: Mapping[str, Any], choices: StateFile) -> None:
    """Raise BakeError if the locked requests with these keys have two versions of a package."""
    versions: dict[str, str] = {}
    for deb in _debs(keys, locked, choices):
        other = versions.setdefault(deb.name, deb.version)
        if other != deb.version:
            raise BakeError(
                f"cannot keep the locked versions: machines would get {deb.name} as {other} and as {deb.version}",
                where=choices.path,
                remedy="new packages need Debian's updates of the other packages. Add os=current to the command",
            )


def _differences(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[str]:
    for name in sorted({*old, *new}):
        if name not in old:
            yield f"{name} {new[name]} (added)"
        elif name not in new:
            yield f"{name} {old[name]} (removed)"
        elif old[name] != new[name]:
            yield f"{name} {old[name]} -> {new[name]}"
