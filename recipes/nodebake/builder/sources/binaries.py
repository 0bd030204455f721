"""Obtain the files of each component: upstream's release binaries, or binaries built from Go modules."""

import hashlib
import json
import re
import shutil
import subprocess
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, get_args

import yaml

from nodebake.builder.model.cluster import Arch, Cluster, Source
from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.sources import releases
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import Component, load_components, used_components
from nodebake.builder.sources.golang import (
    COMPILER_FLAGS,
    Build,
    Toolchain,
    find_c_compiler,
    find_go,
    find_packages,
    go_build,
    is_new_enough,
    library_identity,
    module_at,
    native_arch,
)
from nodebake.builder.sources.http.http_client import NotServed, Unreachable
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.util.errors import BakeError, combined
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.locks import locked
from nodebake.builder.util.progress import counter
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.builder.util.workers import CORES

MODULES = Path(__file__).parent / "modules"
PINS = MODULES / "pins.yaml"
SECONDS_PER_PACKAGE = 0.45  # on one core; between the 0.3 and 0.5 s that a fast and a slow host took for the sample

HeadersDirectory = Path | Callable[[], Path] | None
Pins = Mapping[str, Mapping[str, Mapping[str, Mapping[str, str]]]]  # see load_pins()


# ---- both sources ---------------------------------------------------------------------------------------------------


def obtain(
    component: Component, arch: Arch, build_host: BuildHost, *, headers: HeadersDirectory = None
) -> list[Fetched]:
    """Return the files of one component, in the order of components.yaml. See obtain_all()."""
    return obtain_all([component], arch, build_host, headers=headers)[component.name]


def obtain_all(
    components: Iterable[Component],
    arch: Arch,
    build_host: BuildHost,
    *,
    headers: HeadersDirectory = None,
    pending: Collection[Arch] = (),
) -> dict[str, list[Fetched]]:
    """Obtain the files of components, by downloading or by compiling them.

    Cached and downloadable files are obtained first. If other components remain, the toolchain is checked for all of
    them before the first one is compiled. The source of each component is stored with the cluster, so that later runs
    use the same source.

    Args:
        components: The components. Those without Go modules are whole images, and are skipped (see images.py).
        arch: The architecture of the machines.
        build_host: Provides the cache and the download settings.
        headers: Directory with libseccomp's headers, or a function that returns it and is called only if needed.
        pending: Architectures that the build obtains later. If anything is compiled, their compilers are checked too.

    Returns:
        Component name -> its files in the cache.

    Raises:
        BakeError: A component can neither be downloaded nor built.
    """
    files: dict[str, list[Fetched]] = {}
    to_build: list[_Target] = []
    targets = [_Target(component, arch, build_host) for component in components if component.modules is not None]
    for target in targets:
        obtained = target.remembered_files() or target.download()
        if obtained is not None:
            files[target.component.name] = obtained
        else:
            to_build.append(target)
    if to_build:
        try:
            check_toolchain([target.component for target in to_build], arch, *pending)
        except BakeError as error:
            if failure := next(filter(None, (target.download_error for target in to_build)), None):
                raise BakeError(
                    f"cannot reach any release host ({failure}), and {error.problem}",
                    remedy=f"check the network and HTTPS_PROXY, or use a mirror. To compile instead: {error.remedy}",
                ) from error
            raise
    files |= _build_all([_ModuleBuild(target, headers) for target in to_build], build_host)
    return {target.component.name: files[target.component.name] for target in targets}


def cached_programs(
    components: Iterable[Component], names: Collection[str], arch: Arch, build_host: BuildHost
) -> dict[str, Path]:
    """Return those of the named programs that the cache has: name -> file. Nothing is downloaded, compiled or locked.

    A file counts if it has the present version's digest in components.yaml, pins.yaml or a verified lock entry.
    """
    programs = {}
    for component in components:
        for name in set(names) & set(component.files):
            digests = _Target(component, arch, build_host).trusted_digests(name)
            if path := next(filter(None, map(build_host.cache.find, digests)), None):
                programs[name] = path
    return programs


def source_of(component: Component, arch: Arch, build_host: BuildHost) -> Source | None:
    """Return the source that `doit source=` or the lock file requires, or None if both sources are allowed."""
    if component.modules is None:  # a whole image
        return build_host.source or build_host.choices.get("images", f"{component.name} {arch}")
    return _Target(component, arch, build_host).source


def lock_entry(component: Component, arch: Arch, build_host: BuildHost) -> LockEntry:
    """Return a component's entry. Sites that share a lock file may set different versions, so each gets an entry."""
    version = f" {component.version}" if build_host.site and not component.is_pinned else ""
    return LockEntry(build_host, "components", f"{component.name}/{arch}{version}")


def with_sources(cluster: Cluster, build_host: BuildHost, *, probe: bool = False) -> Cluster:
    """Return the cluster with the default versions of the sources that its components come from.

    Args:
        probe: Ask the release hosts if no source is chosen yet. Otherwise assume that they are reachable.
    """
    released = []
    for name, component in load_components().items():
        if component.released and name in used_components(cluster):
            source = source_of(component, cluster.control_planes[0].arch, build_host)
            if source is None and probe and not build_host.imported and releases.is_cut_off(build_host):
                source = "modules"
            if source != "modules":
                released.append(name)
    return replace(cluster, released=tuple(released))


def _build_all(builds: Sequence[_ModuleBuild], build_host: BuildHost) -> Iterator[tuple[str, list[Fetched]]]:
    """Yield each component's name and files. Report the expected duration, and show one progress bar for all builds."""
    missing = []
    for build in builds:
        if files := build.from_cache():
            yield build.component.name, files
        else:
            missing.append(build)
    if not missing:
        return
    # Download the modules of all components first. A module that the proxy lacks then fails the run at once, instead
    # of after minutes of compiling.
    with build_host.progress.step("download and check Go modules", None, "files") as advance:
        downloaded = counter(advance)
        packages = [build.find_packages(downloaded) for build in missing]
    total = len(set().union(*packages))
    minutes = total * SECONDS_PER_PACKAGE / CORES / 60
    if minutes >= 1:
        names = ", ".join(build.component.name for build in missing)
        build_host.progress.note(
            f"Compiling {names} takes about {minutes:.0f} min on {CORES} cores ({total} packages). "
            "You can interrupt it: the next doit continues."
        )
    compiled: set[str] = set()
    with build_host.progress.step("compile components", total, "packages") as advance:
        for build, needed in zip(missing, packages, strict=True):
            before = len(compiled)
            compiled |= needed  # packages that several components share are compiled only once
            yield build.component.name, build.run(counter(advance, before, len(compiled)))
            advance(len(compiled))


def check_toolchain(components: Collection[Component], *arches: Arch) -> None:
    """Check that the build host can build these components. This takes less than a second.

    Raises:
        BakeError: Go or required C compilers are missing. The one error names all of them.
    """
    recipes = [component.modules for component in components if component.modules is not None]
    finders: list[Callable[[], object]] = [find_go] if recipes else []
    arches_with_c = {arch for recipe in recipes for arch in recipe.cgo if arch in arches}
    finders += [partial(find_c_compiler, arch) for arch in sorted(arches_with_c)]
    errors = []
    for find in finders:
        try:
            find()
        except BakeError as error:
            errors.append(error)
    if errors:
        raise combined(errors)


class _Target:
    """One component for one architecture, with the source that is stored for the cluster."""

    def __init__(self, component: Component, arch: Arch, build_host: BuildHost) -> None:
        self.component = component
        self.arch: Arch = arch
        self.build_host = build_host
        self.entry = lock_entry(component, arch, build_host)
        self.inputs = _inputs(component, arch)
        self.remembered: dict[str, Any] = self.entry.claimed() or {}
        if self.remembered and not _is_well_formed(self.remembered):
            raise self.entry.refusal("is malformed")
        self.download_error = ""  # why the release could not be downloaded

    @property
    def title(self) -> str:
        return f"{self.component.name} {self.component.version} {self.arch}"

    @property
    def source(self) -> Source | None:
        """The required source, from `doit source=` or from an earlier run. None if both sources are allowed."""
        source: Source | None = self.build_host.source or self.remembered.get("source")
        if source or not self.build_host.site:
            return source
        for key, entry in self.build_host.choices.section("components").items():  # another version keeps the source
            if key.split()[:1] == self.entry.key.split()[:1] and _is_well_formed(entry):
                source = entry["source"]
        return source

    def remembered_digests(self, source: Source) -> Mapping[str, str] | None:
        """Return the digests that an earlier run stored for the cluster: file -> SHA-256.

        Return None if the earlier run used another source, or if the component's definition has changed since.
        Files that are still pinned stay valid, so a new digest of the release replaces nothing that is compiled.
        """
        if self.remembered.get("source") != source:
            return None
        files: Mapping[str, str] = self.remembered["files"]
        is_current = self.remembered.get("inputs") == self.inputs or files == self.pins(self.remembered["toolchain"])
        return files if is_current else None

    def verified_digests(self, source: Source) -> Mapping[str, str] | None:
        """Return remembered_digests() if pins.yaml has the same, or if this build host has obtained the same.

        Raises:
            BakeError: pins.yaml has other digests.
        """
        digests = self.remembered_digests(source)
        if digests and source == "modules" and (pins := self.pins(self.remembered["toolchain"])):
            if digests != pins:
                raise self.entry.refusal("contradicts the digests that Nodebake pins")
            return pins
        return digests if self.entry.verified() == self.remembered else None

    def trusted_digests(self, name: str) -> list[str]:
        """Return each SHA-256 (hex) that a file of the component may have. That of the lock file is the first."""
        release = self.component.release.sha256
        candidates = [
            *map(self.verified_digests, get_args(Source)),
            None if isinstance(release, str) else release.get(self.arch),
            *map(self.pins, load_pins()),
        ]
        return [digests[name] for digests in candidates if digests and digests.get(name)]

    def remembered_files(self) -> list[Fetched] | None:
        """Return the files of an earlier run for this cluster, or None if the cache does not have all of them."""
        digests = self.verified_digests(self.source) if self.source else None
        return self.from_cache(digests, self.remembered["toolchain"]) if digests else None

    def download(self) -> list[Fetched] | None:
        """Download the files of upstream's release. Return None if the files have to be built from Go modules.

        Raises:
            BakeError: The download fails, and releases.fall_back() allows no other source.
        """
        self.build_host.require_network(self.title)
        if self.source == "modules":
            return None
        try:
            digests = releases.download(self.component, self.arch, self.build_host)
        except (Unreachable, NotServed) as error:
            releases.fall_back(error, self.component, self.source, self.build_host)
            self.download_error = error.problem
            return None
        if self.remembered_digests("release") not in (None, digests):
            raise self.entry.refusal("contradicts upstream's release")
        return self.keep(digests)

    def keep(self, digests: Mapping[str, str], toolchain: str = "") -> list[Fetched]:
        """Store the source and the digests of the files with the cluster. Return the files.

        Args:
            digests: File name -> SHA-256 in hex.
            toolchain: Identity of the toolchain that built the files. Empty for a release.
        """
        source: Source = "modules" if toolchain else "release"
        previous = self.remembered.get("source", source)
        if previous != source:
            self.build_host.progress.note(f"{self.title}: the source changed from {previous} to {source}")
        value = {
            "source": source,
            "toolchain": toolchain,
            "version": self.component.version,
            "inputs": self.inputs,
            "files": dict(digests),
        }
        self.entry.replace(value)
        files = self.from_cache(digests, toolchain)
        if files is None:
            raise BakeError(
                f"cannot read the files of {self.title}: they changed after they were written",
                where=self.build_host.cache.root,
                remedy="check the disk, and which programs write to this directory",
            )
        return files

    def from_cache(self, digests: Mapping[str, str], toolchain: str) -> list[Fetched] | None:
        """Return the files with these digests. Return None if the cache does not have all of them."""
        names = self.component.files
        if not digests.keys() >= set(names):
            return None
        with ThreadPoolExecutor() as pool:  # if all files are cached, hashing takes most of the time
            paths = list(pool.map(self.build_host.cache.find, (digests[name] for name in names)))
        source = "release"
        if toolchain:
            source = f"modules ({toolchain}{'' if digests == self.pins(toolchain) else ', not pinned'})"
        origin = Origin(self.component.name, self.component.version, source)
        files = [
            Fetched(name, path, digests[name], path.stat().st_size, origin)
            for name, path in zip(names, paths, strict=True)
            if path is not None
        ]
        return files if len(files) == len(names) else None

    def pins(self, toolchain: str) -> Mapping[str, str] | None:
        """Return the digests in pins.yaml for a toolchain: file -> SHA-256. Return None if it has none."""
        label = f"{self.component.name} {self.component.version}"
        return load_pins().get(toolchain, {}).get(self.arch, {}).get(label)


class _ModuleBuild:
    """The build of one component from Go modules, with the toolchain of the build host.

    Args:
        target: The component and its architecture.
        headers: See obtain_all().
    """

    def __init__(self, target: _Target, headers: HeadersDirectory) -> None:
        recipe = target.component.modules
        if recipe is None:
            raise ValueError(f"{target.component.name} is not built from modules")
        self._target = target
        self._build_host = target.build_host
        self.component = target.component
        go = find_go()
        compiler = find_c_compiler(target.arch) if target.arch in recipe.cgo else None
        identity = [go.version]
        directory = None
        if compiler is not None:
            identity.append(compiler.identity)
            if recipe.headers is not None:
                directory = headers() if callable(headers) else headers
                if directory is None:
                    raise ValueError(f"{target.component.name} needs the headers of {recipe.headers}")
                identity.append(library_identity(directory, recipe.headers, target.arch))
        self._toolchain = Toolchain(go, target.arch, compiler, directory)
        self._identity = " ".join(identity)
        self._pins = target.pins(self._identity)
        self._generated: dict[str, str] = {}  # go.mod and go.sum of a version that is not pinned: name -> content

    def from_cache(self) -> list[Fetched] | None:
        """Return the pinned files, or without pins those that this user has compiled. None if they are not cached."""
        digests = self._pins or {
            name: path.name
            for name in self.component.files
            if (path := self._build_host.cache.find_derived([self._target.inputs, self._identity, name]))
        }
        return self._keep(digests) if self._target.from_cache(digests, self._identity) else None

    def find_packages(self, downloaded: Callable[[], None]) -> set[str]:
        """Download and check the modules. Return the packages to compile."""
        packages: set[str] = set()
        if not self.component.is_pinned:
            self._generated = generate_module(self.component, self._build_host, downloaded)
        with self._module() as module:
            for build, _ in _go_builds(self.component, module):
                with self._build_host.cache.temporary_folder() as scratch:
                    packages |= find_packages(build, self._toolchain, scratch, downloaded, title=self.component.name)
        return packages

    @contextmanager
    def _module(self) -> Iterator[Path]:
        """Yield the directory with go.mod and go.sum."""
        if self.component.is_pinned:
            yield MODULES / self.component.name
            return
        with self._build_host.cache.temporary_folder() as folder:
            for name, text in self._generated.items():
                (folder / name).write_text(text, encoding="utf-8")
            yield folder

    def run(self, compiled: Callable[[], None]) -> list[Fetched]:
        """Build the files. Compare them with the pins and with earlier builds for this cluster.

        Raises:
            BakeError: The build fails, or the files differ.
        """
        title = self._target.title
        identity = self._identity
        progress = self._build_host.progress
        lock = self._build_host.cache.root / "locks" / f"{self.component.name}-{self._target.arch}"
        with locked(lock, lambda: progress.note(f"{title}: waiting for another build that is compiling it")):
            if files := self.from_cache():
                return files
            with self._module() as module:
                digests = _compile(self.component, module, self._toolchain, self._build_host, compiled)
        if self._pins and (changed := _changed_files(digests, self._pins)):
            raise BakeError(
                f"cannot use {title}: {changed}, built with {identity}, does not have the pinned SHA-256",
                where=PINS,
                remedy="find out whether the toolchain, a module or the pin has changed",
            )
        files = self._keep(digests)  # first, so that the cache never vouches for files that the lock file contradicts
        for name, digest in digests.items():
            self._build_host.cache.note_derived([self._target.inputs, identity, name], digest)
        return files

    def _keep(self, digests: Mapping[str, str]) -> list[Fetched]:
        """Lock the files. Raises BakeError if the lock file has other ones, unless `source=modules` replaces those."""
        title = self._target.title
        identity = self._identity
        # Each update of the C library makes another toolchain, so the warning depends only on the version of Go.
        with_same_go = [name for name in load_pins() if name.split()[0] == self._toolchain.go.version]
        if not any(map(self._target.pins, with_same_go)):
            text = 'some compiled binaries have no pinned digests for this toolchain; manifests say "not pinned"'
            self._build_host.progress.warn(BakeWarning(Kind.NOT_PINNED, text))
        earlier = self._target.remembered_digests("modules")
        if earlier and (changed := _changed_files(digests, earlier)):
            previous = self._target.remembered["toolchain"]
            if self._build_host.source != "modules":
                is_supported = is_new_enough(previous.split(" ")[0])
                keep = f"build with {previous}" if is_supported else "use the build host that has the earlier files"
                raise BakeError(
                    f"cannot use {title}: {changed}, built with {identity}, differs from what {previous} built for "
                    "this cluster",
                    where=self._build_host.choices.path,
                    remedy=f"{keep}, or accept the new files: doit source=modules",
                )
            self._build_host.progress.note(f"{title}: the toolchain changed from {previous} to {identity}")
        return self._target.keep(digests, identity)


def _is_well_formed(entry: object) -> bool:
    match entry:
        case {"source": "release" | "modules", "toolchain": str(), "files": dict()}:
            return True
    return False


def _changed_files(digests: Mapping[str, str], expected: Mapping[str, str]) -> str:
    return ", ".join(name for name in digests if digests[name] != expected.get(name))


def _inputs(component: Component, arch: Arch) -> str:
    """Return a digest of the component's entry in components.yaml, its files in modules/, and the compiler's flags.

    Besides the toolchain, only these decide the bytes of the files.
    """
    definition = asdict(component)
    del definition["release"]["checksums"]  # it only says where the digests are
    del definition["is_pinned"]  # the version shows it
    del definition["released"]  # another version
    del definition["cluster_file"]  # only for messages
    del definition["definitions"]  # not part of any program
    digest = hashlib.sha256(json.dumps([definition, arch, COMPILER_FLAGS], sort_keys=True).encode())
    if component.is_pinned:  # other versions generate their go.mod and go.sum
        for name in ("go.mod", "go.sum", *(f"{file}.go" for file in component.files)):
            path = MODULES / component.name / name
            digest.update(path.read_bytes() if path.exists() else b"-")
    return digest.hexdigest()[:32]


# ---- modules --------------------------------------------------------------------------------------------------------


def load_pins() -> Pins:
    """Return the expected digests: toolchain -> architecture -> "component version" -> file -> SHA-256."""
    return _parse_pins(PINS.read_text(encoding="utf-8")) if PINS.exists() else {}


@cache  # parsing takes 15 ms, and each component needs the pins several times
def _parse_pins(text: str) -> Pins:
    pins: Pins = yaml.safe_load(text) or {}
    return pins


def generate_module(component: Component, build_host: BuildHost, downloaded: Callable[[], None]) -> dict[str, str]:
    """Generate go.mod and go.sum for a component's version, from the go.mod of the pinned version.

    go verifies the modules with its checksum database, unless the build host's settings turn that off.

    Args:
        component: The component in the wanted version.
        build_host: Provides a temporary folder.
        downloaded: Called for each module that go downloads.

    Returns:
        File name -> content.

    Raises:
        BakeError: Go is missing, or a module cannot be downloaded.
    """
    current = (MODULES / component.name / "go.mod").read_text(encoding="utf-8")
    packages = sorted(component.modules.packages.values() if component.modules else ())
    title = f"{component.name} {component.version}"
    find_go()  # if Go is missing, raise that error here, outside of the try block
    try:
        with build_host.cache.temporary_folder() as scratch:
            return module_at(current, component.version, packages, scratch, downloaded, title=title)
    except BakeError as error:  # drop its `where`, a temporary folder that no longer exists
        raise BakeError(
            f"cannot find the Go modules of {title}: {error.problem}",
            remedy="check the version and GOPROXY, or download upstream's release: doit source=release",
        ) from error


def _compile(
    component: Component, module: Path, toolchain: Toolchain, build_host: BuildHost, compiled: Callable[[], None]
) -> dict[str, str]:
    """Build the component's files, and add them to the cache. Return their digests: file -> SHA-256."""
    digests: dict[str, str] = {}
    with _scratch(build_host.cache.root / "builds" / f"{component.name}-{toolchain.arch}") as scratch:
        for number, (build, names) in enumerate(_go_builds(component, module)):
            folder = scratch / str(number)
            folder.mkdir()
            programs = go_build(build, toolchain, folder, compiled, title=component.name)
            for name, package in zip(names, build.packages, strict=True):
                program = programs / _program_name(package)
                if toolchain.arch == native_arch():
                    _check_version(component, name, program)
                digests[name] = hash_file(program)
                build_host.cache.add(program, digests[name])
    return digests


def _go_builds(component: Component, module: Path) -> Iterator[tuple[Build, list[str]]]:
    """Yield each `go build` of the component, with the names of the resulting files.

    Files with the same build tags are built together. FILE.go beside go.mod replaces upstream's main package of FILE.
    """
    recipe = component.modules
    if recipe is None:
        return
    stamps = " ".join(f"-X {variable}={component.fill(value)}" for variable, value in recipe.stamp.items())
    by_tags: dict[tuple[str, ...], list[str]] = {}
    for name in component.files:
        by_tags.setdefault(recipe.tags + recipe.more_tags.get(name, ()), []).append(name)
    for tags, names in by_tags.items():
        packages = [f"{name}.go" if (module / f"{name}.go").exists() else recipe.packages[name] for name in names]
        yield Build(module, packages, tags, stamps), names


def _program_name(package: str) -> str:
    """Return the file name that go gives the program: the last part of the path, without major version or ".go"."""
    return re.sub(r"(/v\d+|\.go)$", "", package).rpartition("/")[2]


def _check_version(component: Component, name: str, program: Path) -> None:
    """Run a program and check that it reports the component's version.

    The linker sets the version in a variable (`stamp` in components.yaml). If upstream renames the variable, the link
    still succeeds. Raises BakeError if the reported version is wrong.
    """
    arguments = component.modules.version_arguments.get(name, ("--version",)) if component.modules else ()
    if not arguments:
        return
    result = subprocess.run([program, *arguments], capture_output=True, text=True, check=False, env={}, timeout=60)
    output = (result.stdout + result.stderr).strip()
    number = component.version.removeprefix("v")
    if not re.search(rf"(?<![\d.]){re.escape(number)}(?![\d.])", output):
        reported = output.partition("\n")[0]
        raise BakeError(f'cannot use {name}: its version is "{reported}" instead of {component.version}', where=program)


@contextmanager
def _scratch(folder: Path) -> Iterator[Path]:
    """Create an empty directory, and remove it at the end. Files that a killed run left in it are removed first."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
