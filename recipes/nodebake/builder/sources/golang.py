"""Build Go programs from Go modules, reproducibly: the same toolchain builds the same bytes on every machine."""

import base64
import contextlib
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from nodebake.builder.model.cluster import Arch
from nodebake.builder.sources.http.http_client import Unreachable
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.workers import CORES

OLDEST_GO = (1, 27)
TRIPLETS: dict[Arch, str] = {"amd64": "x86_64-linux-gnu", "arm64": "aarch64-linux-gnu"}
# The linker drops all debug information (-w), so the compiler need not write any. Other flags need new pins.
COMPILER_FLAGS = ("-trimpath", "-gcflags=all=-dwarf=false")
_PARALLEL_DOWNLOADS = 16
# The only Go settings that are taken from the user: where modules come from, and where the caches are. Other settings
# could change the bytes of the programs.
USER_SETTINGS = (
    "GOPROXY",
    "GONOPROXY",
    "GOPRIVATE",
    "GOSUMDB",
    "GONOSUMDB",
    "GOINSECURE",
    "GOAUTH",
    "GOVCS",
    "GOPATH",
    "GOMODCACHE",
    "GOCACHE",
)
# Template for `go list`. Each package gives one line with these fields: import path, "true" if the package has to be
# compiled, then the path, version and directory of its module. Packages of the standard library have no module.
_PACKAGE = (
    "{{.ImportPath}}\t{{.Stale}}\t{{with .Module}}{{with or .Replace .}}{{.Path}}\t{{.Version}}\t{{.Dir}}{{end}}{{end}}"
)
# Lines on standard error by which go reports its progress.
_DOWNLOADING = re.compile(r"go: downloading ")
_COMPILING = re.compile(r"\S+$")  # the import path of a package
# Environment variables that could change the output of a compiler or linker. They are not passed on.
STRAY = re.compile(
    r"GO|CGO_|(CC|CXX|AR|FC|CPATH|LIBRARY_PATH|COMPILER_PATH|GCC_EXEC_PREFIX|LD_RUN_PATH)$|.*_INCLUDE_PATH$|PKG_CONFIG"
)
# Files of the C toolchain whose code a static link copies into the binary.
STATIC_PARTS = (
    "libc.a",
    "libpthread.a",
    "libresolv.a",
    "libgcc.a",
    "libgcc_eh.a",
    "crt1.o",
    "crti.o",
    "crtbeginT.o",
    "crtend.o",
    "crtn.o",
)


@dataclass(frozen=True, slots=True)
class Go:
    program: Path
    version: str  # "go1.27.5"


@dataclass(frozen=True, slots=True)
class CCompiler:
    """A C compiler that can link statically.

    Attributes:
        program: Name of the compiler on PATH.
        identity: Its version, and a digest of compiler, linker and STATIC_PARTS: "gcc 16.2.0 (3f2a9c01d4e5)".
    """

    program: str
    identity: str


def native_arch() -> Arch | None:
    """Return the architecture of the build host, or None if it is neither amd64 nor arm64."""
    names: dict[str, Arch] = {"x86_64": "amd64", "aarch64": "arm64", "arm64": "arm64"}
    return names.get(platform.machine())


def is_new_enough(version: str) -> bool:
    """Return whether Nodebake compiles with a version of Go, such as "go1.27.5"."""
    numbers = re.fullmatch(r"go(\d+)\.(\d+)(?:\.\d+)?", version)
    return numbers is not None and tuple(map(int, numbers.groups())) >= OLDEST_GO


@cache
def find_go() -> Go:
    """Return the first Go that is new enough: on PATH, or in the directory of the running Python.

    Raises:
        BakeError: The build host has no such Go.
    """
    candidates = [shutil.which("go"), shutil.which("go", path=str(Path(sys.executable).parent))]
    unsuitable = []
    for program in filter(None, candidates):
        version = _output([program, "env", "GOVERSION"], {**os.environ, "GOTOOLCHAIN": "local"}).split(" ")[0]
        if is_new_enough(version):
            return Go(Path(program), version)
        unsuitable.append(f"{program} is {version or 'broken'}")
    raise BakeError(
        f"cannot build Go modules: Go {'.'.join(map(str, OLDEST_GO))} or newer is required, but "
        f"{', '.join(unsuitable) or 'this build host has no Go'}",
        remedy=f"{sys.executable} -m pip install 'nodebake[go]', or install Go from go.dev",
    )


@cache
def find_c_compiler(arch: Arch) -> CCompiler:
    """Return a C compiler for arch, after a test that it can link a static program.

    Raises:
        BakeError: The compiler is missing, or the test fails.
    """
    if arch == native_arch():
        program = "gcc"
        packages = "gcc libc6-dev"
    else:
        program = f"{TRIPLETS[arch]}-gcc"
        packages = f"gcc-{TRIPLETS[arch].replace('_', '-')} libc6-dev-{arch}-cross"
    remedy = f"apt install {packages}"
    if shutil.which(program) is None:
        raise BakeError(f"cannot compile C code for {arch}: {program} is not installed", remedy=remedy)
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder) / "tiny.c"
        source.write_text('#include <stdio.h>\nint main(void) { return puts("") < 0; }\n', encoding="ascii")
        linking = subprocess.run(
            [program, "-static", "-o", f"{folder}/tiny", str(source)], capture_output=True, text=True, check=False
        )
    if linking.returncode != 0:
        raise BakeError(
            f"cannot link a static program for {arch} with {program}: {linking.stderr[-300:].strip()}", remedy=remedy
        )
    environment = {**os.environ, "LC_ALL": "C"}
    digest = hashlib.sha256()
    for command in ([program, "--version"], [program, "-Wl,--version"]):
        digest.update(_output(command, environment).partition("\n")[0].encode())
    for part in STATIC_PARTS:
        path = Path(_output([program, f"-print-file-name={part}"], environment))
        digest.update(f"\n{part} ".encode() + (path.read_bytes() if path.is_absolute() else b""))
    version = _output([program, "-dumpfullversion"], environment)
    return CCompiler(program, f"gcc {version} ({digest.hexdigest()[:12]})")


def library_identity(headers: Path, name: str, arch: Arch) -> str:
    """Return the version and a digest of a static library: "libseccomp 2.5.4 (1b2c3d4e5f60)".

    Programs that link the library have this text in the identity of their toolchain.

    Raises:
        BakeError: The library is not in the headers directory.
    """
    folder = headers / "usr/lib" / TRIPLETS[arch]
    try:
        version = re.search(r"^Version: *(\S+)", (folder / f"pkgconfig/{name}.pc").read_text("utf-8"), re.MULTILINE)
        content = (folder / f"{name}.a").read_bytes()
    except FileNotFoundError as error:
        raise BakeError(f"cannot link {name} for {arch}: file not found", where=str(error.filename)) from error
    return f"{name} {version[1] if version else 'unknown'} ({hashlib.sha256(content).hexdigest()[:12]})"


@dataclass(frozen=True, slots=True)
class Toolchain:
    """The tools that build Go programs for one architecture.

    Attributes:
        go: The Go toolchain.
        arch: The architecture that the programs are built for.
        compiler: C compiler for cgo packages. Programs are then linked statically. None disables cgo.
        headers: Directory with usr/include and usr/lib/<triplet>, for the C libraries that cgo packages need.
    """

    go: Go
    arch: Arch
    compiler: CCompiler | None = None
    headers: Path | None = None


@dataclass(frozen=True, slots=True)
class Build:
    """The inputs of one `go build`: main packages that have the same go.mod, build tags and linker flags."""

    module: Path  # directory with go.mod and go.sum; it is never changed
    packages: Sequence[str]
    tags: Sequence[str]
    ldflags: str

    def flags(self, toolchain: Toolchain) -> list[str]:
        ldflags = f"-s -w {self.ldflags}".rstrip()
        if toolchain.compiler is not None:
            # The build ID of a cgo program depends on the paths of the compiler and the headers. An empty build ID
            # keeps the bytes independent of these paths.
            ldflags += " -linkmode external -extldflags -static -buildid="
        return [*COMPILER_FLAGS, "-tags", ",".join(self.tags), "-ldflags", ldflags]


def find_packages(
    build: Build, toolchain: Toolchain, scratch: Path, downloaded: Callable[[], None], *, title: str
) -> set[str]:
    """Download and check all modules of a build.

    Args:
        build: The main packages and their go.mod.
        toolchain: The tools that will compile them.
        scratch: An empty directory.
        downloaded: Called for each module that go downloads.
        title: Name of the component in messages.

    Returns:
        The packages that are not in Go's build cache yet, each as "IMPORT_PATH MODULE VERSION".

    Raises:
        Unreachable: A module cannot be downloaded.
        BakeError: go fails, or the sources of a module do not match go.sum.
    """
    environment = _environment(toolchain, scratch)
    environment["GOMAXPROCS"] = str(_PARALLEL_DOWNLOADS)  # go has no other setting for this
    listing = [str(toolchain.go.program), "list", "-deps", "-f", _PACKAGE, *build.flags(toolchain), *build.packages]
    lines = _run(listing, build.module, environment, title, _DOWNLOADING, downloaded).splitlines()
    packages = [line.split("\t") for line in lines]
    _check_sources({tuple(module) for _, _, *module in packages}, build.module / "go.sum", title)
    return {" ".join([name, *module[:2]]) for name, stale, *module in packages if stale == "true"}


def go_build(build: Build, toolchain: Toolchain, scratch: Path, compiled: Callable[[], None], *, title: str) -> Path:
    """Build the packages. Return the directory with the programs.

    Call find_packages() first, because only find_packages() checks the sources of the modules.

    Args:
        build: The main packages and their go.mod.
        toolchain: The tools that compile them.
        scratch: An empty directory.
        compiled: Called for each package that go has compiled.
        title: Name of the component in messages.
    """
    environment = _environment(toolchain, scratch)
    # Each core runs a compiler (-p). If each of them also had a thread for each core, they would slow each other down.
    environment["GOMAXPROCS"] = str(max(1, CORES // 2))
    binaries = scratch / "bin"
    binaries.mkdir()
    options = ["-v", f"-p={CORES}", *build.flags(toolchain), "-o", f"{binaries}/"]
    command = [str(toolchain.go.program), "build", *options, *build.packages]
    _run(command, build.module, environment, title, _COMPILING, compiled)
    return binaries


def module_at(
    current: str,
    version: str,
    packages: Sequence[str],
    scratch: Path,
    downloaded: Callable[[], None],
    *,
    title: str,
) -> dict[str, str]:
    """Generate the go.mod and go.sum that build main packages of one upstream project at a given version.

    Args:
        current: Content of the present go.mod, which requires the modules of these packages.
        version: The upstream version, such as "v1.37.1".
        packages: Import paths of the main packages.
        scratch: An empty directory.
        downloaded: Called for each module that go downloads.
        title: Name of the component in messages.

    Returns:
        File name -> content.
    """
    go = find_go()
    folder = scratch / "module"
    environment = _environment(Toolchain(go, "amd64"), scratch)
    environment["GOMAXPROCS"] = str(_PARALLEL_DOWNLOADS)
    folder.mkdir()
    modules = {module_of(package, current) for package in packages}
    upstream = [f"{module}@{version}" for module in sorted(modules)]

    def run(*arguments: str) -> str:
        return _run([str(go.program), *arguments], folder, environment, title, _DOWNLOADING, downloaded)

    upstream_go_mods = run("list", "-m", "-f", "{{.GoMod}}", *upstream).splitlines()
    lines = [current.partition("\nrequire")[0], "require ("]
    lines += [f"\t{module.replace('@', ' ')}" for module in upstream]
    lines += [")\n", "tool (", *packages, ")\n"]
    if "\nreplace " in current:  # go ignores the replacements of all modules but the main one
        replaced = []
        for entry in json.loads(run("mod", "edit", "-json", upstream_go_mods[0]))["Replace"] or ():
            old = entry["Old"]["Path"]
            new = entry["New"]
            # The go.mod of Kubernetes replaces its libraries with directories of its own repository. The same libraries
            # are published as modules: version v0.X.Y belongs to Kubernetes v1.X.Y.
            published = f"{old} {re.sub(r'^v[0-9]+', 'v0', version)}"
            replaced.append(f"\t{old} => " + (f"{new['Path']} {new['Version']}" if "Version" in new else published))
        lines += ["replace (", *replaced, ")\n"]
    (folder / "go.mod").write_text("\n".join(lines), encoding="utf-8")
    run("mod", "tidy", "-e")  # -e: go on if a proxy lacks modules that only upstream's tests need
    run("list", "-mod=mod", "-deps", *packages)  # fails with an explanation if any other module is missing
    return {name: (folder / name).read_text(encoding="utf-8") for name in ("go.mod", "go.sum")}


def module_of(package: str, go_mod: str) -> str:
    """Return the module that contains a package, among those that the text of a go.mod requires."""
    required: list[str] = re.findall(r"^(?:require)?\s+(\S+) v\S+(?: // indirect)?$", go_mod, re.MULTILINE)
    return max((name for name in required if f"{package}/".startswith(f"{name}/")), key=len)


def module_versions(module: str, scratch: Path) -> list[str]:
    """Return the versions that the module proxy lists. `scratch` is an empty directory.

    Raises:
        BakeError: Go is missing, or the proxy does not answer.
    """
    go = find_go()
    environment = _environment(Toolchain(go, "amd64"), scratch)
    (scratch / "go.mod").write_text("module versions\n", encoding="ascii")  # go would look for one in the parents
    command = [str(go.program), "list", "-m", "-versions", module]
    return _run(command, scratch, environment, module, _DOWNLOADING, lambda: None).split()[1:]


def module_folder(main: Path, module: str, scratch: Path, *, title: str) -> Path:
    """Download one module that a go.mod requires, check it against go.sum, and return its directory.

    Args:
        main: Directory with go.mod and go.sum.
        module: The module's path, without a version.
        scratch: An empty directory.
        title: Name of the component in messages.

    Raises:
        Unreachable: The module cannot be downloaded.
        BakeError: go fails, or the sources do not match go.sum.
    """
    go = find_go()
    environment = _environment(Toolchain(go, "amd64"), scratch)
    for arguments in (["mod", "download"], ["list", "-m", "-f", "{{.Version}} {{.Dir}}"]):
        output = _run([str(go.program), *arguments, module], main, environment, title, _DOWNLOADING, lambda: None)
    version, folder = output.strip().split(" ", 1)
    _check_sources([(module, version, folder)], main / "go.sum", title)
    return Path(folder)


def _check_sources(modules: Iterable[tuple[str, ...]], sums: Path, title: str) -> None:
    """Check unpacked modules against go.sum. go itself checks a module only when it downloads the module.

    Args:
        modules: Path, version and directory of each module. Modules without a version or directory are skipped.
        sums: Path of go.sum.
        title: Name of the component in messages.

    Raises:
        BakeError: A module does not match.
    """
    pinned = set(sums.read_text(encoding="utf-8").splitlines()) if sums.exists() else set()
    for path, version, folder in sorted(module for module in modules if all(module)):
        if f"{path} {version} {_digest_of_module(path, version, folder)}" not in pinned:
            raise BakeError(
                f"cannot build {title}: the sources of {path} {version} do not match go.sum",
                where=folder,
                remedy="find out which program changed them. Then run go clean -modcache, and doit again",
            )


def _digest_of_module(path: str, version: str, folder: str) -> str:
    """Return the digest of a module's directory, as go.sum has it ("h1:...").

    The format is Hash1 of golang.org/x/mod/sumdb/dirhash: the SHA-256 of a sorted list of files in sha256sum's format.
    """
    lines = []
    for parent, _, names in os.walk(folder):
        for name in names:
            file = f"{parent}/{name}"
            digest = hashlib.sha256(Path(file).read_bytes()).hexdigest()
            lines.append((f"{path}@{version}{file.removeprefix(folder)}", digest))
    total = hashlib.sha256("".join(f"{digest}  {name}\n" for name, digest in sorted(lines)).encode())
    return f"h1:{base64.b64encode(total.digest()).decode()}"


def _run(
    command: list[str],
    folder: Path,
    environment: Mapping[str, str],
    title: str,
    progress_line: re.Pattern[str],
    advance: Callable[[], None],
) -> str:
    """Run go and return its standard output.

    Args:
        command: The program go and its arguments.
        folder: The working directory.
        environment: All environment variables.
        title: Name of the component in messages.
        progress_line: Matches the lines on standard error that only report progress. All others are error messages.
        advance: Called for each progress line.

    Raises:
        Unreachable: go reports a network error.
        BakeError: go fails for another reason.
    """
    messages: list[str] = []
    with (
        tempfile.TemporaryFile("w+", encoding="utf-8") as stdout,
        subprocess.Popen(
            command, cwd=folder, env=environment, stdout=stdout, stderr=subprocess.PIPE, text=True, encoding="utf-8"
        ) as process,
    ):
        try:
            assert process.stderr is not None  # noqa: S101 - it is a pipe
            for line in process.stderr:
                if progress_line.match(line.rstrip()):
                    advance()
                else:
                    messages.append(line)
            code = process.wait()
        except BaseException:
            process.terminate()
            raise
        stdout.seek(0)
        output = stdout.read()
    if code == 0:
        return output
    message = "".join(messages[-15:]).strip()
    if re.search(r"dial tcp|no such host|i/o timeout|connection re(fused|set)|TLS handshake|proxyconnect", message):
        raise Unreachable(
            f"cannot download the Go modules of {title}:\n{message}",
            remedy="check GOPROXY, HTTPS_PROXY and the network",
        )
    raise BakeError(f"go {command[1]} failed for {title}:\n{message}", where=folder)


def _environment(toolchain: Toolchain, scratch: Path) -> dict[str, str]:
    """Return the environment for go: the user's environment, with fixed values for all that could change the output."""
    settings = json.loads(_output([str(toolchain.go.program), "env", "-json", *USER_SETTINGS], os.environ))
    temporary = scratch / "tmp"
    temporary.mkdir(parents=True)
    return {
        **{name: value for name, value in os.environ.items() if not STRAY.match(name)},
        **{name: value for name, value in settings.items() if value},
        "GOENV": "off",
        "GOTOOLCHAIN": "local",
        "GOWORK": "off",
        "GOFLAGS": "-mod=readonly -buildvcs=false",
        "GOOS": "linux",
        "GOARCH": toolchain.arch,
        "GOAMD64": "v1",
        "GOARM64": "v8.0",
        "CGO_ENABLED": "0",
        "GOTMPDIR": str(temporary),
        # Most compilers end before they have used this much memory, and so never collect garbage. The limit is soft:
        # the largest link, that of kube-apiserver, needs 2.5 GB. The output does not change.
        "GOGC": "off",
        "GOMEMLIMIT": "1GiB",
        "LC_ALL": "C",
        **(_cgo(toolchain.compiler, toolchain.arch, scratch, toolchain.headers) if toolchain.compiler else {}),
    }


def _cgo(compiler: CCompiler, arch: Arch, scratch: Path, headers: Path | None) -> dict[str, str]:
    """Return the environment variables for cgo.

    A script replaces pkg-config and prints only the name of the library (-lNAME). CGO_CFLAGS and CGO_LDFLAGS pass the
    directories, because the keys of Go's build cache include these variables but not the output of pkg-config. For the
    same reason, CGO_CFLAGS has a digest of the .pc files, which contain the version of the library.
    """
    script = scratch / "pkg-config"
    script.write_text(
        '#!/bin/sh\ncase $1 in --libs) for name; do :; done; echo "-l${name#lib}" ;; esac\n', encoding="ascii"
    )
    script.chmod(0o755)
    compile_flags = "-g0 -O2"
    link_flags = "-O2"
    if headers is not None:
        include = headers.absolute() / "usr/include"
        libraries = headers.absolute() / "usr/lib" / TRIPLETS[arch]
        pc_files = sorted((libraries / "pkgconfig").glob("*.pc"))
        digest = hashlib.sha256(b"".join(path.read_bytes() for path in pc_files)).hexdigest()[:16]
        compile_flags += f" {_quoted(f'-I{include}')} -DLIBRARIES_{digest}"
        link_flags += f" {_quoted(f'-L{libraries}')}"
    return {
        "CGO_ENABLED": "1",
        "CC": compiler.program,
        "PKG_CONFIG": _quoted(str(script)),
        "CGO_CFLAGS": compile_flags,
        "CGO_LDFLAGS": link_flags,
    }


def _quoted(word: str) -> str:
    """Quote a word for variables such as CGO_CFLAGS. go splits them at white space outside of quotes."""
    return f'"{word}"' if "'" in word else f"'{word}'"


def _output(command: list[str], environment: Mapping[str, str]) -> str:
    """Return the standard output of a short command, or "" if the command fails."""
    with contextlib.suppress(OSError):
        result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        return result.stdout.strip() if result.returncode == 0 else ""
    return ""
