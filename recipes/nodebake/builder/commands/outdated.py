"""Implement `doit outdated`: newer patch releases of the cluster's components, and Debian's pending updates."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, cast
from urllib.parse import urlsplit

from nodebake.builder.checks import advisories
from nodebake.builder.commands import sites
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.commands.result import Result
from nodebake.builder.model.versions import setting
from nodebake.builder.site.context import Build
from nodebake.builder.sources import binaries, patch_releases
from nodebake.builder.sources.components import used_components
from nodebake.builder.sources.debian import pending
from nodebake.builder.sources.debian.versions import debian_versions
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import warning_line
from nodebake.protocol.tables import table


class _Status(NamedTuple):
    """One component. The fields are keys of the JSON output. `newest` is None if its source has failed."""

    name: str
    setting: str
    version: str
    newest: str | None
    advisories: dict[str, str]  # ID -> the release with the fix


class _Answers:
    """Asks each question once, also for many sites. An error is repeated too."""

    def __init__(self) -> None:
        self._answers: dict[str, Any] = {}

    def get[T](self, inputs: Sequence[object], ask: Callable[[], T]) -> T:
        """Return the result of ask(), which depends only on the inputs and on the command line."""
        key = repr(inputs)
        if key not in self._answers:
            try:
                self._answers[key] = ask()
            except BakeError as error:
                self._answers[key] = error
        if isinstance(self._answers[key], BakeError):
            raise self._answers[key]
        return cast(T, self._answers[key])


def outdated(build: Build) -> Result:
    """Ask all sources, also after one has failed. Neither the lock file nor the secret store is changed."""
    describe = partial(_describe, answers=_Answers())
    directory = command_line.directory
    return sites.combine(sites.run_each(directory, describe)) if directory else describe(build)


def _describe(build: Build, answers: _Answers) -> Result:
    if build.host.imported:
        problem = "cannot look for newer versions: this site directory builds from an import, and contacts no server"
        raise BakeError(problem, where=build.host.choices.path, remedy="run doit outdated on the connected host")
    statuses, errors = _components(build, answers)
    lines = [table([("COMPONENT", "VERSION", "NEWEST PATCH", "SETTING"), *map(_row, statuses)])]
    lines += [warning_line(warning) for warning in advisories.warnings(build.cluster)]
    lines += advisories.age_notes(build.now)
    packages = None
    try:
        updates = _updates(build, answers)
    except BakeError as error:
        errors.append(error)
    else:
        packages = [update._asdict() for update in updates]
        lines += ["", *_describe_updates(build, updates)]
    document = {"components": [status._asdict() for status in statuses], "packages": packages}
    return Result("\n".join(lines), document, errors)


def _updates(build: Build, answers: _Answers) -> list[pending.Update]:
    cluster = build.cluster
    mirrors = cluster.debian_mirror, cluster.debian_security_mirror, cluster.has_os_image, cluster.download_hosts
    architectures = sorted({arch for _, arch in cluster.payloads})
    locked = debian_versions(build.host.choices, build.host.site)
    return answers.get([mirrors, architectures, locked], lambda: list(pending.updates(cluster, build.host)))


def _components(build: Build, answers: _Answers) -> tuple[list[_Status], list[BakeError]]:
    components = used_components(build.cluster)
    arch = build.cluster.control_planes[0].arch
    statuses = []
    errors: dict[str, BakeError] = {}  # one for each host, because many components are on the same one
    with build.host.progress.step("look for patch releases", len(components), "files") as advance:
        for name, component in components.items():
            try:
                source = binaries.source_of(component, arch, build.host)
                inputs = [name, component.version, arch, source, build.host.hosts, sorted(build.host.named_hosts)]
                newest = answers.get(inputs, partial(patch_releases.newest, component, arch, build.host))
            except BakeError as error:
                newest = None
                errors.setdefault(urlsplit(str(error.where)).netloc, error)
            statuses.append(_Status(name, setting(name), component.version, newest, advisories.affecting(component)))
            advance(len(statuses))
    return statuses, list(errors.values())


def _row(status: _Status) -> tuple[str, ...]:
    if status.newest in (None, status.version):
        return status.name, status.version, "up to date" if status.newest else "unknown", ""
    return status.name, status.version, str(status.newest), status.setting


def _describe_updates(build: Build, updates: Sequence[pending.Update]) -> list[str]:
    if not debian_versions(build.host.choices, build.host.site):
        return ["No Debian package is locked yet. The first build takes Debian's current versions."]
    if not updates:
        return ["Debian has no updates for the locked packages."]
    rows = [
        (f"{update.arch}/{update.name}", update.version, update.newest, "security fix" if update.security else "update")
        for update in updates
    ]
    return [
        table([("DEBIAN PACKAGE", "LOCKED", "NEWEST", "KIND"), *rows]),
        "To apply them, run: doit update os=current",
    ]
