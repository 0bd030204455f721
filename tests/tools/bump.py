"""Change the version of a component, with its digests, Go modules and pins."""

import argparse
import hashlib
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import get_args

import yaml

from nodebake.builder.model.cluster import Arch
from nodebake.builder.sources import binaries, checksums
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import COMPONENTS, Component, load_components
from nodebake.builder.sources.debian.packages import seccomp_headers
from nodebake.builder.sources.definitions import MAX_MANIFEST_BYTES
from nodebake.builder.sources.http.download import fetch_unpinned
from nodebake.builder.sources.http.http_client import NotServed, Unreachable
from nodebake.builder.sources.oci.pull import find_index
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.installation import PROJECT
from nodebake.builder.util.progress import Lines, counter
from nodebake.builder.util.statefile import StateFile
from tests.support.cache import TEST_CACHE
from tests.tools.shared_libraries import aligned_files

COMMAND = "python -m tests.tools.bump"


def main() -> None:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("component")
    parser.add_argument("version")
    parser.add_argument("--mirror", help="URL or directory that replaces upstream's release hosts")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        choices = StateFile(Path(folder, "lock"))
        host = BuildHost(build=TEST_CACHE, progress=Lines(), choices=choices, mirror=options.mirror)
        try:
            for remaining_task in change_version(options.component, options.version, host):
                print(f"- {remaining_task}")
        except BakeError as error:
            sys.exit(f"ERROR: {error}")


def change_version(name: str, version: str, host: BuildHost) -> Sequence[str]:
    """Change every file that pins a component. Return a line for each task that remains.

    If the component already has this version, align its shared libraries, compile it, and pin its files' digests.

    Raises:
        BakeError: If a part of the new version cannot be found. No file is changed then.
    """
    components = load_components()
    if name not in components:
        raise BakeError(f"unknown component {name}", where=COMPONENTS, remedy=f"Components: {', '.join(components)}")
    old = components[name]
    if version == old.version:
        if old.modules is None:
            raise BakeError(f"cannot change the version of {name}: it is already {version}", where=COMPONENTS)
        if aligned := aligned_files(name):
            replace_files({**aligned, binaries.PINS: _without_pins(old)})
        replace_files({binaries.PINS: _with_new_pins(old, host)})
        return []
    if not re.fullmatch(rf"{'v' if old.version.startswith('v') else ''}\d+(\.\d+)+[\w.-]*", version):
        raise BakeError(
            f'cannot change the version of {name}: "{version}" is not a valid version',
            remedy=f"write it like the current one, {old.version}",
        )
    new = replace(old, version=version)
    text = _with_digests(COMPONENTS.read_text(encoding="utf-8"), old, version, _new_digests(new, host))
    files = {COMPONENTS: text}
    for readme in PROJECT.glob("README.md"):
        prose = readme.read_text(encoding="utf-8")
        files[readme] = prose.replace(f"{name.title()} {old.version}", f"{name.title()} {version}")
    if new.modules is not None:
        files |= _go_modules(new, host)
        files[binaries.PINS] = _without_pins(old)
    replace_files(files)
    return [*_mentions(old, version), *_how_to_pin(new)]


def _new_digests(component: Component, host: BuildHost) -> list[str]:
    """Return upstream's digests of the new version, in the order of components.yaml."""
    title = f"{component.name} {component.version}"
    release = component.release
    digests: list[str] = []
    try:
        if release.image is None:
            digests += _published_digests(component, host)
        elif len(component.files) <= 1:  # components.yaml has no place for the digests of several images
            digests.append(find_index(component.fill(release.image), host))
        if component.definitions:
            manifest = fetch_unpinned(component.fill(component.definitions.url), host, limit=MAX_MANIFEST_BYTES)
            digests.append(hashlib.sha256(manifest).hexdigest())
    except NotServed as error:
        raise BakeError(
            f"cannot find {title}: {error.problem}", where=error.where, remedy="check the version. No file was changed"
        ) from error
    except Unreachable as error:
        raise BakeError(
            f"cannot look for {title}: {error.problem}",
            where=error.where,
            remedy="check the network, or add --mirror URL-or-DIR. No file was changed",
        ) from error
    return digests


def _published_digests(component: Component, host: BuildHost) -> Iterator[str]:
    release = component.release
    if release.url is None or release.checksums is None or isinstance(release.sha256, str):
        raise BakeError(
            f"cannot change the version of {component.name}: its release has no url or no checksums", where=COMPONENTS
        )
    for arch, digests in release.sha256.items():
        for file in digests:
            url = component.fill(release.url, arch=arch, file=file)
            yield checksums.published(component, url, host)


def _with_digests(text: str, old: Component, version: str, digests: Sequence[str]) -> str:
    """Return components.yaml with another version of one component. Comments and layout stay."""
    start = re.search(rf"^{re.escape(old.name)}:", text, re.MULTILINE)
    assert start
    end = re.compile(r"^\S", re.MULTILINE).search(text, start.end())
    entry = text[start.start() : end.start() if end else None]
    new_entry = re.sub(rf'^(  version: "?){re.escape(old.version)}\b', rf"\g<1>{version}", entry, flags=re.MULTILINE)
    new_entry = re.sub(r"\n  released: .*", "", new_entry)  # both sources have the new version
    remaining = iter(digests)
    new_entry = re.sub(r'(?<=: )([0-9a-f]{64}|"")', lambda _: next(remaining), new_entry, count=len(digests))
    new_entry = re.sub(r"# Digests of .*", f"# Digests of {version}: upstream.", new_entry)
    return text.replace(entry, new_entry)


def _go_modules(component: Component, host: BuildHost) -> dict[Path, str]:
    folder = binaries.MODULES / component.name
    try:
        with host.progress.step(f"{component.name} {component.version}: modules", None, "files") as advance:
            files = binaries.generate_module(component, host, counter(advance))
    except BakeError as error:
        remedy = f"{error.remedy}. No file was changed"
        raise BakeError(error.problem, where=folder / "go.mod", remedy=remedy) from error
    return {folder / name: text for name, text in files.items()}


# ---- pins.yaml ------------------------------------------------------------------------------------------------------


def _without_pins(component: Component) -> str:
    pins = binaries.load_pins()
    label = f"{component.name} {component.version}"
    remaining = {toolchain: {**archs} for toolchain, archs in pins.items()}
    for archs in remaining.values():
        for arch, names in archs.items():
            archs[arch] = {name: files for name, files in names.items() if name != label}
    return pins_as_text(remaining)


def _with_new_pins(component: Component, host: BuildHost) -> str:
    """Compile a component for each architecture. Return pins.yaml with the digests of its files."""
    architectures: tuple[Arch, ...] = get_args(Arch)
    for arch in architectures:  # before the first one is compiled, which can take minutes
        binaries.check_toolchain([component], arch)
    pins = {toolchain: {**archs} for toolchain, archs in binaries.load_pins().items()}
    for arch in architectures:
        toolchain, files = build_for_pins(component, arch, host)
        archs = pins.setdefault(toolchain, {})
        archs[arch] = {**archs.get(arch, {}), f"{component.name} {component.version}": files}
    return pins_as_text(pins)


def build_for_pins(component: Component, arch: Arch, build_host: BuildHost) -> tuple[str, dict[str, str]]:
    """Build a component from Go modules, with an empty lock file.

    Returns:
        The identity of the toolchain, and the digests of the files: file name -> SHA-256 in hex.
    """
    with build_host.cache.temporary_folder() as folder, ExitStack() as stack:
        choices = StateFile(folder / "choices.json")
        host = replace(build_host, source="modules", choices=choices)
        binaries.obtain(component, arch, host, headers=lambda: stack.enter_context(seccomp_headers(arch, host)))
        record = choices.get("components", f"{component.name}/{arch}") or {}
        return record["toolchain"], record["files"]


def pins_as_text(pins: binaries.Pins) -> str:
    """Return pins.yaml: its comment, and every toolchain that has pins."""
    comment = binaries.PINS.read_text(encoding="utf-8").partition("\n\n")[0].rstrip()
    parts = [comment]
    for toolchain in pins:
        archs = {arch: names for arch, names in pins[toolchain].items() if names}
        if archs:
            parts.append(yaml.safe_dump({toolchain: archs}, width=1000).rstrip())
    return "\n\n".join(parts) + "\n"


# ---- other files that contain the version ---------------------------------------------------------------------------


def replace_files(files: Mapping[Path, str]) -> None:
    """Replace the files that change, or none if one cannot be written."""
    changed = {path: text for path, text in files.items() if path.read_text(encoding="utf-8") != text}
    with ExitStack() as stack:
        for path, text in changed.items():
            out = stack.enter_context(atomic.atomic_write(path, mode=0o644))
            out.write(text.encode())
            out.flush()
    for path in changed:
        print(f"Changed {path.relative_to(PROJECT)}.")


def _mentions(old: Component, version: str) -> Iterator[str]:
    """Yield the lines that name the component with its old version."""
    old_parts, new_parts = (text.removeprefix("v").split(".") for text in (old.version, version))
    numbers = [".".join(old_parts)]
    if old_parts[:2] != new_parts[:2]:
        numbers.append(".".join(old_parts[:2]))
    old_version = re.compile(rf"(?<![\d.])({'|'.join(map(re.escape, numbers))})(?!\.?\d)")
    files = [*PROJECT.glob("*.md"), *PROJECT.glob("*.toml")]
    files += [path for top in ("recipes", "overlays", "tests") for path in sorted((PROJECT / top).rglob("*.*"))]
    for path in files:
        if path.suffix in (".md", ".py", ".toml", ".yaml") and path != binaries.PINS:
            for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
                if old.name in line.lower() and old_version.search(line):
                    yield f"{path.relative_to(PROJECT)}:{number} mentions the old version: {line.strip()}"


def _how_to_pin(component: Component) -> Iterator[str]:
    if component.modules is not None:
        yield (
            f"{binaries.PINS.relative_to(PROJECT)} has no digests of {component.name} {component.version} yet. To "
            f"compile it for {' and '.join(get_args(Arch))} and pin the results, run the same command again: "
            f"{COMMAND} {component.name} {component.version}"
        )


if __name__ == "__main__":
    main()
