"""Resolve Debian packages and their dependencies with apt, and download them.

apt runs as an ordinary user, with a private root directory below build/apt. From the build host's configuration, apt
uses only the mirrors and the settings to reach them (proxies, certificates, timeouts). apt also downloads the packages,
so that these settings apply.
"""

import hashlib
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Literal
from urllib.parse import unquote

from debian.deb822 import Deb822

from nodebake.builder.model.cluster import Arch, Cluster
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.debian import access, mirrors
from nodebake.builder.sources.http.download import WrongBytes, at_mirror_of_host
from nodebake.builder.sources.http.http_client import Unreachable
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.locks import locked
from nodebake.builder.util.progress import abbreviate

SUITE = "trixie"  # Debian 13, the release that the machines run
SECURITY = f"{SUITE}-security"
BACKPORTS = f"{SUITE}-backports"
ACCEPT_INDEX = "securityIndex"  # for `doit accept=`
# Debian 13's public keys, from debian-archive-keyring 2023.3+deb12u2. apt accepts only those with these fingerprints.
KEYS = Path(__file__).with_name("archive-keys.asc")
FINGERPRINTS = (
    "04B54C3CDCA79751B16BC6B5225629DF75B188BD",  # archive, expires 2035-03-28
    "5E04A1E3223A19A20706E20F9904613D4CCE68C6",  # security archive, expires 2035-03-28
    "41587F7DB8C774BCCF131416762F67A0B2C39DE4",  # stable release, expires 2033-03-22
)
# The dependencies to add to the named packages:
#   whole       all of them
#   backports   all of them, with the kernel and its firmware from BACKPORTS
#   only        none
Scope = Literal["whole", "backports", "only"]
# See apt_preferences(5). 500 is the priority of the other suites, so the newest version wins. The kernel depends on a
# recent linux-base. That source package also has linux-sysctl-defaults, which must not change with the kernel.
_KERNEL_PINS = f"""\
Package: src:linux src:linux-signed-* src:firmware-nonfree linux-base
Pin: release n={BACKPORTS}
Pin-Priority: 500
"""
_NO_BACKPORTS = f"Package: *\nPin: release n={BACKPORTS}\nPin-Priority: -1\n"

# "is not signed" proves nothing: apt also says so after an HTTP error.
_BAD_SIGNATURE = re.compile(r"GPG error|NO_PUBKEY|BADSIG|signature|NODATA", re.IGNORECASE)
_NOT_FOUND = re.compile(r"\b404\b|File not found")
_URI = re.compile(r"^'([^']+)' (\S+) (\d+) SHA256:([0-9a-f]{64})$", re.MULTILINE)
_OPTIONS = ("--yes", "--no-install-recommends", "--no-upgrade", "-o", "Acquire::ForceHash=SHA256")
_archives: dict[Path, Archive] = {}  # by their private root directories


@dataclass(frozen=True, slots=True)
class Deb:
    """One package of a Debian archive."""

    name: str
    version: str
    arch: str  # "amd64", "arm64" or "all"
    path: str  # URL path below the archive: "pool/main/h/haproxy/haproxy_3.0.11-1%2bdeb13u5_amd64.deb"
    security: bool  # True if the package comes from the security archive
    size: int  # bytes
    sha256: str

    def __post_init__(self) -> None:
        """Validate the fields, because they become file paths and lines of files on the machines.

        Both the index of a mirror and the lock file are untrusted input here. Raises BakeError if a field is malformed.
        """
        patterns = {"name": r"[a-z0-9][a-z0-9+.-]*", "version": r"[A-Za-z0-9.+~:-]+", "arch": "amd64|arm64|all"}
        patterns |= {"file": r"[A-Za-z0-9.+~:_-]+\.deb", "sha256": "[0-9a-f]{64}"}
        patterns |= {"path": r"(\w[\w.+~:%-]*/)*\w[\w.+~:%-]*"}
        for field, pattern in patterns.items():
            value = str(getattr(self, field))
            if not re.fullmatch(pattern, value):
                raise BakeError(
                    f"cannot use a Debian package: its {field} is malformed: {value!r}",
                    remedy="restore the lock file, or set `downloads.debianMirror` to another mirror of Debian",
                )

    @property
    def file(self) -> str:
        return unquote(self.path.rsplit("/", 1)[-1])

    def __str__(self) -> str:
        return f"{self.name} {self.version}"


@dataclass(frozen=True, slots=True, order=True)
class SecurityIndex:
    """The state of the security archive's index when it was read. A worse state sorts first."""

    current: bool = False
    date: str = ""  # "2026-01-31 08:00 UTC"; empty if the index is missing

    def __post_init__(self) -> None:
        if not isinstance(self.current, bool) or not re.fullmatch(r"([\d :-]+ UTC)?", self.date):
            raise TypeError("malformed state of the security index")


class Unresolvable(BakeError):
    """The mirror's index lacks a package or one of its dependencies, or packages conflict."""

    names: Sequence[str] = ()  # the requested packages


class _UpdateFailed(Exception):
    """`apt-get update` failed for the given sources. The text is apt's error output."""


class Archive:
    """Debian 13 on a mirror, read by apt with a private root directory.

    Only connect() creates instances. It holds the lock of the root directory while an instance is in use.
    """

    def __init__(self, root: Path, arch: Arch, build_host: BuildHost, components: str, uris: Iterable[str]) -> None:
        self.root = root
        self.main = ""  # URI of the archive in use, with a final "/"; set by use_first()
        self.security_index = SecurityIndex()
        self.security_problem = ""  # why the security index is not current
        self._accepts_any_index = ACCEPT_INDEX in build_host.accepted
        self._progress = build_host.progress
        self._arch = arch
        self._sources: list[str] = []  # the lines of sources.list whose indexes are loaded
        self._components = components
        self._security = ""
        self._index_uri = ""  # of the archive to which security_index belongs
        self._index_remedy = f"`downloads.debianSecurityMirror` to a current mirror of {SECURITY}"
        for folder in ("etc/apt.conf.d", "etc/preferences.d", "state/lists/partial", "cache/archives/partial"):
            (root / folder).mkdir(parents=True, exist_ok=True)
        (root / "status").write_text("")  # nothing is installed
        (root / "etc/trusted.gpg.d").mkdir()
        shutil.copy(KEYS, root / "etc/trusted.gpg.d")
        (root / "apt.conf").write_text(
            f'Dir "{root}";\n'
            f'Dir::Etc "{root}/etc";\n'
            f'Dir::State "{root}/state";\n'
            f'Dir::State::status "{root}/status";\n'
            f'Dir::Cache "{root}/cache";\n'
            f'Dir::Etc::netrcparts "{mirrors.SETTINGS}/auth.conf.d";\n'
            f'APT::Architecture "{arch}";\n'
            f'APT::Architectures {{ "{arch}"; }};\n'
            'APT::Sandbox::User "";\n'
            'APT::Update::Error-Mode "any";\n'
            'Acquire::Check-Valid-Until "false";\n'  # see require_security_index()
            'Acquire::Languages "none";\n'
            'Acquire::Retries "2";\n'
            'Acquire::Retries::Delay "false";\n'  # with delays, apt 2.6 has hung after a 503
            'Acquire::http::Timeout "20";\n'
            'Acquire::https::Timeout "20";\n' + mirrors.connection_settings() + access.settings(uris, build_host)
        )

    def use_first(self, uris: Sequence[str], security_uris: Mapping[str, Sequence[str]]) -> None:
        """Use the first URI that serves a Debian 13 archive with Debian's signature.

        Args:
            uris: The possible URIs of the archive, the most likely first.
            security_uris: URI -> the possible URIs of its security archive.

        Raises:
            BakeError: No URI is usable.
        """
        failures = []
        for uri in uris:
            try:
                self._load(uri, SUITE)
            except _UpdateFailed as error:
                failures.append((uri, str(error)))
                continue
            for failed, output in failures:
                self._progress.note(f"cannot use the mirror {failed}: {first_line(output)}")
            self.main = _with_slash(uri)
            self._try_suite(uri, f"{SUITE}-updates")  # a mirror need not have it
            self.add_security_index(security_uris.get(uri, ()))
            return
        uri, output = failures[0]
        if _BAD_SIGNATURE.search(output):
            raise BakeError(
                f"cannot use this mirror: its signature is not Debian's: {first_line(output)}",
                where=uri,
                remedy="set `downloads.debianMirror` to a mirror that keeps Debian's own signatures",
            )
        raise BakeError(
            f"cannot read Debian 13 from this mirror: {first_line(output)}",
            where=uri,
            remedy="check the proxy, and this host's CA and login in `downloads.hosts`. "
            "Or set `downloads.debianMirror` to a mirror of Debian 13",
        )

    def add_security_index(self, uris: Sequence[str]) -> None:
        """Add trixie-security from the first URI that has it."""
        reason = f"not found at {' or '.join(uris) or self.main}"
        for uri in uris:
            failure = self._try_suite(uri, SECURITY)
            if failure is None:
                self._security = self._index_uri = _with_slash(uri)
                self.security_index, self.security_problem = self._read_index(self._security, SECURITY)
                break
            if not _NOT_FOUND.search(failure):
                reason = f"{uri}: {first_line(failure)}"
        else:
            self.security_problem = f"the security index is missing: {reason}"

    def add_backports(self) -> None:
        """Add trixie-backports, or raise BakeError. It has the kernel's fixes, so it counts as a security index."""
        remedy = f"`downloads.debianMirror` to a current mirror of {SUITE} and {BACKPORTS}"
        failure = self._try_suite(self.main, BACKPORTS)
        index, problem = (SecurityIndex(), first_line(failure)) if failure else self._read_index(self.main, BACKPORTS)
        if not index.date:
            raise BakeError(
                f"cannot read {BACKPORTS} from this mirror: {problem}",
                where=self.main,
                remedy=f"set {remedy}, or choose another `operatingSystem.kernel`",
            )
        if self.security_index.current and not index.current:
            self.security_index = index
            self.security_problem = problem
            self._index_uri = self.main
            self._index_remedy = remedy

    def use_indexes(self) -> None:
        """Make all loaded indexes usable."""
        (self.root / "etc/sources.list").write_text("".join(self._sources))
        self._call("apt-cache", "gencaches")

    def _try_suite(self, uri: str, suite: str) -> str | None:
        """Load an index, or return apt's error output. Raise BakeError if its signature is not Debian's."""
        try:
            self._load(uri, suite)
        except _UpdateFailed as error:
            if _BAD_SIGNATURE.search(str(error)):
                raise BakeError(
                    f"cannot use this mirror: its signature is not Debian's: {first_line(str(error))}",
                    where=uri,
                    remedy="set `downloads.debianMirror` and `downloads.debianSecurityMirror` to other mirrors",
                ) from None
            return str(error)
        return None

    def _read_index(self, uri: str, suite: str) -> tuple[SecurityIndex, str]:
        """Return the state of an index whose signature apt has verified, and why that index is not current."""
        file = min((self.root / "state/lists").glob(f"*_dists_{suite}_*Release"))  # InRelease, or else Release
        fields = Deb822(file.read_bytes())
        # apt only warns if a mirror serves another suite, which Debian has signed too.
        if fields.get("Codename") != suite or "Valid-Until" not in fields:
            return SecurityIndex(), f"the security index is missing: {uri} has another index in its place"
        date = f"{parsedate_to_datetime(fields['Date']):%Y-%m-%d %H:%M} UTC"
        end = parsedate_to_datetime(fields["Valid-Until"])
        index = SecurityIndex(datetime.now(UTC) < end, date)
        return index, "" if index.current else f"the security index of {date} expired on {end:%Y-%m-%d}"

    def choose(self, names: Sequence[str], scope: Scope) -> list[Deb]:
        """Return the newest versions of the named packages and of the dependencies that scope adds, sorted by name.

        Raises:
            BakeError: The security index is missing, and the operator has not accepted that.
        """
        self.require_security_index(current=False)
        pins = [_KERNEL_PINS] if scope == "backports" else []
        return self._resolve(names, scope, "\n".join([*pins, _NO_BACKPORTS]))

    def offers(self, names: Sequence[str]) -> dict[str, list[tuple[str, str]]]:
        """Return package -> each listed version with its suite, such as SECURITY.

        Raises:
            BakeError: The security index is missing or has expired, or apt cannot read an index.
        """
        self.require_security_index(current=True)
        result = self._call("apt-cache", "madison", *names)  # prints NAME | VERSION | URI SUITE/COMPONENT ARCH Packages
        if result.returncode:
            raise BakeError(f"cannot read Debian's index: {first_line(result.stderr)}", where=self.main)
        offers: dict[str, list[tuple[str, str]]] = {}
        for name, version, suite in re.findall(r"(\S+) \| +(\S+) \| .* (\S+)/\S+ \S+ Packages", result.stdout):
            offers.setdefault(name, []).append((version, suite))
        return offers

    def require_security_index(self, *, current: bool) -> None:
        """Raise BakeError if the index is missing, or has expired and must be current. `accept=` overrides both."""
        is_usable = self.security_index.current if current else bool(self.security_index.date)
        if not (is_usable or self._accepts_any_index):
            raise BakeError(
                f"cannot choose versions of Debian packages: {self.security_problem}",
                where=self._index_uri or self.main,
                remedy=f"check this host's clock, and set {self._index_remedy}. "
                f"To build without the latest security fixes, add accept={ACCEPT_INDEX}",
            )

    def look_up(self, names: Sequence[str], scope: Scope, locked: Sequence[Deb]) -> list[Deb]:
        """Resolve the named packages to the index's own entries, but allow only the locked versions.

        Raises:
            Unresolvable: The index does not list a locked version, or the lock lacks a package.
        """
        pins = [f"Package: {deb.name}\nPin: version {deb.version}\nPin-Priority: 1001\n" for deb in locked]
        return self._resolve(names, scope, "\n".join([*pins, "Package: *\nPin: release *\nPin-Priority: -1\n"]))

    def digests(self, names: Sequence[str]) -> dict[str, str]:
        """Return the SHA-256 (hex) of all listed versions of the named packages, by "NAME VERSION"."""
        paragraphs = Deb822.iter_paragraphs(self._call("apt-cache", "show", *names).stdout, use_apt_pkg=False)
        return {f"{fields['Package']} {fields['Version']}": fields["SHA256"] for fields in paragraphs}

    def _resolve(self, names: Sequence[str], scope: Scope, preferences: str) -> list[Deb]:
        (self.root / "etc/preferences").write_text(preferences)  # apt_preferences(5)
        output = self._print_uris("download" if scope == "only" else "install", names)
        listed = [fields for fields in _URI.findall(output) if str(_local_path(fields[0])) not in names]  # no own .deb
        return sorted((self._deb(*fields) for fields in listed), key=lambda deb: deb.name)

    def download(self, debs: Sequence[Deb], cache: Cache) -> list[Deb]:
        """Download packages into the cache. Return the packages that the mirror does not have.

        Raises:
            WrongBytes: A package does not have the digest that Debian signed.
            Unreachable: A download fails for another reason.
        """
        if not debs:
            return []
        uris = {deb: self._uri(deb) for deb in debs}
        folder = self.root / "incoming"
        shutil.rmtree(folder, ignore_errors=True)  # remove the files of an interrupted run
        folder.mkdir()
        total = sum(deb.size for deb in debs)
        title = f"download {abbreviate([deb.name for deb in debs])} ({self._arch})"
        with self._progress.step(title, total, "bytes") as advance:
            errors = ""
            remote = [deb for deb in debs if not _is_local(uris[deb])]
            for deb in debs:
                if deb not in remote and (file := _local_path(uris[deb])).is_file():
                    shutil.copyfile(file, folder / deb.sha256)
            if remote:
                files = [(uris[deb], str(folder / deb.sha256), f"SHA256:{deb.sha256}") for deb in remote]
                command = ["/usr/lib/apt/apt-helper", "-qq", "download-file", *chain.from_iterable(files)]
                with tempfile.TemporaryFile("w+") as log:
                    with subprocess.Popen(command, env=self._environment, stdout=log, stderr=log) as helper:
                        while True:
                            try:
                                helper.wait(0.2)
                                break
                            except subprocess.TimeoutExpired:
                                advance(sum(path.stat().st_size for path in folder.rglob("*") if path.is_file()))
                    log.seek(0)
                    errors = log.read()
            unavailable = [deb for deb in debs if not self._keep(folder / deb.sha256, deb, uris[deb], errors, cache)]
            advance(total)
        return unavailable

    def _keep(self, file: Path, deb: Deb, uri: str, errors: str, cache: Cache) -> bool:
        """Move a downloaded package into the cache. Return False if the mirror does not have the package.

        Args:
            file: Where the package was downloaded to.
            deb: The package's entry in the index.
            uri: Where the package was downloaded from.
            errors: Error output of apt-helper.
            cache: Receives the package.

        Raises:
            WrongBytes: The digest is wrong.
            Unreachable: The download failed for another reason.
        """
        if file.is_file():
            if hash_file(file) == deb.sha256:
                cache.add(file, deb.sha256)
                return True
            reason = "Hash Sum mismatch"
        elif failed := re.search(rf"^E: Failed to fetch {re.escape(uri)}\s+(.*)$", errors, re.MULTILINE):
            reason = failed[1]
        elif _is_local(uri):
            reason = "404"
        else:
            reason = first_line(errors)
        if "Hash Sum mismatch" in reason or "unexpected size" in reason:
            raise WrongBytes(
                f"cannot use {deb}: its content differs from what Debian signed",
                where=uri,
                remedy="the mirror or a proxy alters files. Set `downloads.debianMirror` to another mirror",
            )
        if re.match(r"404|410", reason):
            return False
        raise Unreachable(f"cannot download {deb}: {reason}", where=uri, remedy="check the network and run doit again")

    def _deb(self, uri: str, file: str, size: str, sha256: str) -> Deb:
        name, version, rest = (unquote(part) for part in file.split("_"))
        base = max(filter(uri.startswith, (self.main, self._security)), key=len, default="")  # one may be in the other
        security = base != self.main
        path = uri.removeprefix(base)
        return Deb(name, version, rest.removesuffix(".deb"), path, security, int(size), sha256)

    def _uri(self, deb: Deb) -> str:
        return ((self._security if deb.security else "") or self.main) + deb.path

    def _load(self, uri: str, suite: str) -> None:
        """Download and verify the index of one suite. Keep the indexes of the other suites."""
        line = f"deb [signed-by={','.join(FINGERPRINTS)}] {uri} {suite} {self._components}\n"
        (self.root / "etc/sources.list").write_text(line)
        result = self._call("apt-get", "update", "-q", "--no-list-cleanup", "-o", "pkgCacheFile::Generate=false")
        if result.returncode:
            # If access is denied, apt goes on to say that the archive is not signed.
            denial = re.search(r"Failed to fetch \S+ +40[137] .*", result.stderr)
            raise _UpdateFailed(denial[0] if denial else result.stderr)
        self._sources.append(line)

    @property
    def _environment(self) -> dict[str, str]:
        return {**access.environment(), "APT_CONFIG": str(self.root / "apt.conf"), "LC_ALL": "C"}

    def _call(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, env=self._environment, capture_output=True, text=True, check=False)

    def _print_uris(self, verb: str, names: Sequence[str]) -> str:
        result = self._call("apt-get", verb, "-q", "--print-uris", *_OPTIONS, *names)
        if result.returncode:
            reasons = re.findall(r"^E: (.*)$", result.stderr, re.MULTILINE) or [result.stderr.strip()]
            if unmet := result.stdout.partition("unmet dependencies:")[2].split():
                reasons = [" ".join(unmet)]
            error = Unresolvable(
                f"cannot resolve the Debian packages: {'; '.join(reasons)}",
                where=self.main,
                remedy="set `downloads.debianMirror` to a complete mirror of Debian 13 (trixie)",
            )
            error.names = names
            raise error
        return result.stdout


@contextmanager
def connect(
    arch: Arch, cluster: Cluster | None, build_host: BuildHost, *, security_only: bool = False
) -> Iterator[Archive]:
    """Connect to the first usable Debian archive. Only the first call of a run loads the indexes.

    Each architecture has its own private root directory. A lock lets only one process at a time use the directory.

    Args:
        cluster: Names the mirrors. None stands for the build host's mirrors.
        security_only: Load only the security index, which is small. Packages cannot be resolved then.
            That index lacks the fixes of a kernel from backports, so such a cluster gets all indexes.

    Raises:
        BakeError: There is no usable mirror.
    """
    build_host.require_network(f"other Debian packages for {arch}")
    settings = (cluster.debian_mirror, cluster.debian_security_mirror) if cluster else (None, None)
    uris, security_uris = mirrors.candidates(*settings)
    if not uris:
        raise BakeError(
            "cannot find a Debian mirror in the apt configuration of this build host",
            where=mirrors.SETTINGS,
            remedy="set `downloads.debianMirror` in the cluster file to the URL of a mirror of Debian 13 (trixie)",
        )
    mirrored = partial(at_mirror_of_host, build_host=build_host)
    security_uris = {mirrored(uri): list(map(mirrored, security_uris[uri])) for uri in uris}
    uris = list(security_uris)
    backports = bool(cluster and cluster.kernel == "backports")  # other sites need not mirror that suite
    security_only = security_only and not backports
    root = (build_host.build / "apt" / (f"{arch}-security" if security_only else arch)).resolve()
    firmware = cluster and cluster.has_os_image  # a site with its own Linux need not mirror it
    components = "main non-free-firmware" if firmware else "main"
    stamp = root / "state/loaded-by"  # another run may have used the directory since the last call
    identity = hashlib.sha256(f"{build_host.run_id} {settings} {components} {backports}".encode()).hexdigest()
    with locked(root / "lock"):
        if root not in _archives or not stamp.exists() or stamp.read_text() != identity:
            for name in ("cache", "etc", "state"):  # apt would use an earlier index and settings without checking them
                shutil.rmtree(root / name, ignore_errors=True)
            _archives[root] = Archive(root, arch, build_host, components, chain(uris, *security_uris.values()))
            with build_host.progress.step(f"Debian's index ({arch})", None, "files"):
                if security_only:
                    _archives[root].add_security_index(list(dict.fromkeys(chain(*security_uris.values()))))
                else:
                    _archives[root].use_first(uris, security_uris)
                if backports:
                    _archives[root].add_backports()
                _archives[root].use_indexes()
            stamp.write_text(identity)
        yield _archives[root]


def first_line(output: str) -> str:
    """Return the first message in the error output of apt or dpkg."""
    lines = [line.strip().removeprefix("E: ").removeprefix("W: ") for line in output.splitlines() if line.strip()]
    return lines[0] if lines else "no error message"


def _with_slash(uri: str) -> str:
    return uri if uri.endswith("/") else f"{uri}/"


def _is_local(uri: str) -> bool:
    return uri.startswith(("file:", "copy:"))


def _local_path(uri: str) -> Path:
    return Path("/" + unquote(uri.split(":", 1)[1]).lstrip("/"))
