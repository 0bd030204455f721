"""Resolve, lock and unpack packages of a small signed archive, which is served on loopback, with the real apt."""

import hashlib
import re
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.builder.clusterfile import local_packages
from nodebake.builder.commands import outdated
from nodebake.builder.commands.result import Result
from nodebake.builder.model.cluster import Cluster, DownloadHost
from nodebake.builder.model.files import Origin
from nodebake.builder.site.context import Build, SharedWork
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import apt, mirrors, packages, pending, versions
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.sources.http.download import WrongBytes
from nodebake.builder.sources.http.http_client import NotServed
from nodebake.builder.tasks import debian_versions
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.statefile import StateFile
from tests.support import samples
from tests.support.builder.build_host import NOW, Host
from tests.support.builder.progress import RecordedProgress
from tests.support.dependencies.company import PASSWORD, Company, with_login
from tests.support.dependencies.debs import build as build_deb
from tests.support.servers import body, serving, status

pytestmark = pytest.mark.built  # apt verifies a package index in nearly every test
needs_apt = pytest.mark.needs("apt-get", "dpkg-deb", "gpg")


@dataclass
class Key:
    """A temporary OpenPGP key.

    home: gpg's folder
    public: file with the public key
    """

    home: Path
    public: Path

    @classmethod
    def generate(cls, folder: Path) -> Key:
        folder.mkdir(mode=0o700)
        key = cls(folder, folder / "public.gpg")
        key.gpg("--passphrase", "", "--quick-generate-key", "archive@test.invalid", "ed25519", "sign", "never")
        key.gpg("--output", str(key.public), "--export")
        return key

    @property
    def fingerprint(self) -> str:
        return str(re.findall(r"fpr:+(\w+)", self.gpg("--with-colons", "--list-keys"))[0])

    def gpg(self, *arguments: str) -> str:
        command = ["gpg", "--homedir", str(self.home), "--batch", "--quiet", "--pinentry-mode", "loopback", *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout


@pytest.fixture(scope="session")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Key, Key]]:
    """Return the archive's key and an unknown key."""
    folder = tmp_path_factory.mktemp("gpg")
    generated = Key.generate(folder / "a"), Key.generate(folder / "b")
    yield generated
    for key in generated:
        subprocess.run(["gpgconf", "--homedir", str(key.home), "--kill", "gpg-agent"], check=False)


class Archive:
    """A Debian archive with a few packages in the folder `root`. publish() writes and signs its index."""

    def __init__(self, root: Path, key: Key) -> None:
        self.root = root
        self.key = key
        self.index: dict[str, str] = {}

    def add(self, name: str, version: str, content: str = "", **fields: str) -> Path:
        """Add a package that contains the file usr/bin/<name>. Return the path of the package.

        The package replaces an older version in the index, but not in the pool.
        """
        tree = self.root / "tree"
        shutil.rmtree(tree, ignore_errors=True)
        (tree / "DEBIAN").mkdir(parents=True)
        (tree / "usr/bin").mkdir(parents=True)
        (tree / "usr/bin" / name).write_text(content or f"{name} {version}\n")
        control = {"Package": name, "Version": version, "Architecture": "amd64", "Maintainer": "t <t@test.invalid>"}
        control |= {key.replace("_", "-"): value for key, value in fields.items()} | {"Description": "a test"}
        text = "".join(f"{key}: {value}\n" for key, value in control.items())
        (tree / "DEBIAN/control").write_text(text)
        file = self.root / "pool" / f"{name}_{version.partition(':')[2] or version}_amd64.deb"
        file.parent.mkdir(parents=True, exist_ok=True)
        subprocess.run(
            ["dpkg-deb", "--build", "-Znone", "--root-owner-group", tree, file], check=True, capture_output=True
        )
        self.index[name] = f"{text}Filename: pool/{file.name}\nSize: {file.stat().st_size}\nSHA256: {hash_file(file)}\n"
        return file

    def publish(self, suite: str = apt.SUITE, key: Key | None = None, until: str = "Fri, 01 Jan 2100") -> None:
        """Write and sign the index of a suite. key: of the signature, if not the archive's own"""
        for name in (suite, f"{suite}-updates") if suite == apt.SUITE else (suite,):
            folder = self.root / "dists" / name
            index_file = folder / "main/binary-amd64/Packages"
            index_file.parent.mkdir(parents=True, exist_ok=True)
            index_file.write_text("" if name.endswith("-updates") else "\n".join(self.index.values()))
            data = index_file.read_bytes()
            firmware = folder / "non-free-firmware/binary-amd64/Packages"
            firmware.parent.mkdir(parents=True, exist_ok=True)
            firmware.write_text("Package: firmware-example\nVersion: 1\nArchitecture: all\n")
            (folder / "Release").write_text(
                f"Origin: Debian\nSuite: {name}\nCodename: {name}\nArchitectures: amd64\n"
                f"Components: main non-free-firmware\nDate: Thu, 01 Jan 2026 00:00:00 UTC\n"
                f"Valid-Until: {until} 00:00:00 UTC\nSHA256:\n"
                f" {hashlib.sha256(data).hexdigest()} {len(data)} main/binary-amd64/Packages\n"
                f" {hash_file(firmware)} {firmware.stat().st_size} {firmware.relative_to(folder)}\n"
            )
            (key or self.key).gpg(
                "--yes", "--output", str(folder / "InRelease"), "--clear-sign", str(folder / "Release")
            )


@dataclass
class World:
    """An archive, the URL of its server, and build hosts that use them."""

    archive: Archive
    url: str
    tmp: Path
    progress: RecordedProgress = field(default_factory=RecordedProgress)
    check: Mock = field(default_factory=Mock)

    def build_host(self, name: str = "admin") -> BuildHost:
        """Return a build host. Each name has its own cache. All build hosts share the lock."""
        return BuildHost(build=self.tmp / name, progress=self.progress, choices=StateFile(self.tmp / "choices.json"))

    @property
    def security(self) -> Archive:
        return Archive(self.tmp / "srv/debian-security", self.archive.key)

    def choose(self, *names: str, refresh: bool = False, accept: str = "", **changes: Any) -> list[str]:
        """Lock one request for each name, as for the operating system and a payload. Return the changes."""
        host = replace(self.build_host(), accepted=frozenset(accept.split()))
        requests = [Request.of([name], "whole", "amd64") for name in names]
        return versions.choose(requests, [], self.cluster(**changes), host, refresh=refresh, check=self.check)

    def cluster(self, **changes: Any) -> Cluster:
        return samples.ha(debian_mirror=self.url, **changes)

    def obtain(self, *names: str, build_host: str = "admin", **changes: Any) -> dict[str, str]:
        """Obtain packages and their dependencies. Return file name -> SHA-256."""
        debs = packages.obtain(names, "amd64", self.cluster(**changes), self.build_host(build_host))
        assert [hash_file(package.path) for package in debs] == [package.sha256 for package in debs]
        return {package.name: package.sha256 for package in debs}


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_: Any) -> None: ...


@pytest.fixture(scope="session")
def template(tmp_path_factory: pytest.TempPathFactory, keys: tuple[Key, Key]) -> Archive:
    """Return an archive whose haproxy depends on liblua, libssl and libc."""
    archive = Archive(tmp_path_factory.mktemp("template"), keys[0])
    archive.add("base-files", "13", Essential="yes")
    archive.add("libc", "1.2+deb13u2", Priority="required")
    archive.add("libssl", "3.5.4-1~deb13u1", Priority="required", Depends="libc (>= 1.2)")
    archive.add("apt", "3.0", Depends="libc (>= 1.2+deb13u2)")
    archive.add("systemd-sysv", "257")
    archive.add("liblua", "5.4.7-1+b2")
    archive.add("haproxy-doc", "1")
    needs = "liblua (>= 5.4), libssl (>= 3.5.2), libc (>= 1.2)"
    archive.add("haproxy", "1:3.0.11-1", Depends=needs, Recommends="haproxy-doc")
    archive.publish()
    return archive


@pytest.fixture
def world(tmp_path: Path, keys: tuple[Key, Key], template: Archive, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    archive = Archive(tmp_path / "srv/debian", keys[0])
    shutil.copytree(template.root, archive.root)
    archive.index = dict(template.index)
    Archive(tmp_path / "srv/debian-security", keys[0]).publish(apt.SECURITY)
    monkeypatch.setattr(apt, "KEYS", keys[0].public)
    monkeypatch.setattr(apt, "FINGERPRINTS", (keys[0].fingerprint,))
    monkeypatch.setattr(mirrors, "TEMPLATE", tmp_path / "Debian.info")
    monkeypatch.setattr(mirrors, "SETTINGS", tmp_path / "etc")
    monkeypatch.setattr(mirrors, "connection_settings", lambda: "")
    for variable in ("http_proxy", "https_proxy", "all_proxy"):
        monkeypatch.delenv(variable, raising=False)
    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(QuietHandler, directory=str(tmp_path / "srv")))
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    yield World(archive, f"http://127.0.0.1:{server.server_port}/debian", tmp_path)
    server.shutdown()
    server.server_close()


HAPROXY_PACKAGES = [
    "haproxy_3.0.11-1_amd64.deb",
    "libc_1.2+deb13u2_amd64.deb",
    "liblua_5.4.7-1+b2_amd64.deb",
    "libssl_3.5.4-1~deb13u1_amd64.deb",
]


@needs_apt
def test_packages_come_with_all_dependencies(world: World) -> None:
    debs = packages.obtain(["haproxy"], "amd64", world.cluster(), world.build_host())
    assert [package.name for package in debs] == HAPROXY_PACKAGES
    assert [hash_file(package.path) for package in debs] == [package.sha256 for package in debs]
    assert [package.size for package in debs] == [package.path.stat().st_size for package in debs]
    assert debs[0].origin == Origin("haproxy", "1:3.0.11-1", "debian")


@needs_apt
def test_only_the_operating_system_needs_a_mirror_with_firmware(world: World) -> None:
    shutil.rmtree(world.archive.root / "dists/trixie/non-free-firmware")
    with pytest.raises(BakeError, match="non-free-firmware"):
        world.obtain("haproxy")
    assert list(world.obtain("haproxy", operating_system="none")) == HAPROXY_PACKAGES


@needs_apt
@pytest.mark.parametrize("fault", ["does not have a Release", "503", "another index"])
def test_versions_are_not_chosen_without_a_security_index(
    world: World, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirrors, "connection_settings", lambda: 'Acquire::Check-Date "false";\n')
    shutil.rmtree(world.security.root)
    if fault == "503":
        monkeypatch.setattr(QuietHandler, "do_GET", failing_for_security(QuietHandler.do_GET))
    elif fault == "another index":
        shutil.copytree(world.archive.root / "dists/trixie-updates", world.security.root / "dists" / apt.SECURITY)
    lock = world.build_host().choices
    for function in (world.choose, world.obtain):
        with pytest.raises(BakeError, match=rf"(?s)cannot choose versions.*{fault}.*accept=securityIndex"):
            function("haproxy")
    assert not lock.path.exists()
    world.choose("haproxy", accept="securityIndex")
    assert world.choose("haproxy") == [], "a build from the lock file needs no current index"
    assert list(world.obtain("haproxy", build_host="other")) == HAPROXY_PACKAGES
    assert "may lack security fixes" in versions.security_status(lock)


@needs_apt
@pytest.mark.needs("faketime")
@pytest.mark.parametrize("days", [10, 396])
def test_an_expired_index_stops_only_a_request_for_fixes(
    world: World, days: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = datetime.now(UTC)
    for archive, suite in ((world.archive, apt.SUITE), (world.security, apt.SECURITY)):
        archive.publish(suite, until=f"{now + timedelta(days=7):%a, %d %b %Y}")
    library = subprocess.check_output(["faketime", "now", "printenv", "LD_PRELOAD"], text=True).strip()
    monkeypatch.setenv("LD_PRELOAD", library)  # for apt and gpgv
    monkeypatch.setenv("FAKETIME", f"+{days}d")
    monkeypatch.setattr(apt, "datetime", Mock(now=lambda _: now + timedelta(days=days)))
    for names in (["haproxy"], ["haproxy"], ["haproxy", "apt"]):
        world.progress = RecordedProgress()
        world.choose(*names)
        [warning] = world.progress.warning_log.entries
        assert warning.name == "old-security-index:2026-01-01" and "of 2026-01-01 00:00 UTC" in warning.text
    assert world.obtain("liblua")
    with pytest.raises(BakeError, match="expired on"):
        world.choose("haproxy", refresh=True)
    world.security.publish(apt.SECURITY)
    world.progress = RecordedProgress()
    world.choose("haproxy", refresh=True)
    assert world.progress.warning_log.entries == []


@needs_apt
def test_apt_uses_the_proxy_mirror_ca_and_login_of_the_build_host(
    world: World, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        company = Company(tmp_path_factory.mktemp("company"), stack)
        storage = stack.enter_context(serving(company.tls))
        for file in filter(Path.is_file, (world.tmp / "srv").rglob("*")):
            path = f"/{file.relative_to(world.tmp)}"
            storage.answers[path] = [body(file.read_bytes())]
            redirect = status(302, Location=f"https://localhost:{storage.address[1]}{path}")
            company.files.answers[path] = [with_login(redirect)]
        password = company.folder / "password"
        password.write_text(PASSWORD)
        monkeypatch.setenv("HTTPS_PROXY", company.proxy)
        monkeypatch.setenv("no_proxy", "other.invalid")
        mirror = DownloadHost("debian.invalid", Location(password), f"https://{company.file_host}/srv")
        login = DownloadHost(company.file_host, mirror.where, None, company.ca, "robot", password)
        cluster = samples.ha(debian_mirror="http://debian.invalid/debian")
        for reason, entry in {"Certificate": replace(login, ca=None), "401": replace(login, username=None)}.items():
            with pytest.raises(BakeError, match=f"(?si){reason}.*CA and login"):
                packages.obtain(["base-files"], "amd64", cluster, replace(world.build_host(), hosts=(mirror, entry)))
        host = replace(world.build_host(), hosts=(mirror, login))
        assert packages.obtain(["base-files"], "amd64", cluster, host)
    assert f"CONNECT {company.file_host}" in (company.folder / "proxy.log").read_text()
    assert {headers.get("Authorization") for _, headers in storage.requests} == {None}
    assert "localhost" not in host.choices.path.read_text()
    assert not any(PASSWORD.encode() in file.read_bytes() for file in world.tmp.rglob("*") if file.is_file())


def failing_for_security(real: Callable[[Any], None]) -> Callable[[Any], None]:
    return lambda request: request.send_error(503) if "security" in request.path else real(request)


@needs_apt
def test_a_file_uri_in_sources_list_may_have_two_slashes(world: World, tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir(exist_ok=True)
    (tmp_path / "etc/sources.list").write_text(f"deb file://{tmp_path}/srv/debian trixie main\n")
    debs = packages.obtain(["haproxy"], "amd64", samples.ha(), world.build_host())
    assert [package.name for package in debs] == HAPROXY_PACKAGES


@needs_apt
def test_a_second_build_needs_neither_apt_nor_network(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    first = world.obtain("haproxy")
    shutil.rmtree(world.archive.root)
    monkeypatch.setenv("PATH", "/nonexistent")
    assert world.obtain("haproxy") == first


@needs_apt
def test_another_build_host_gets_the_locked_versions(world: World) -> None:
    first = world.obtain("haproxy")
    security = world.security
    security.add("haproxy", "1:3.0.12-1", Depends="liblua")
    security.publish(apt.SECURITY)
    assert world.obtain("haproxy", build_host="other") == first


@needs_apt
def test_a_package_that_the_cache_lacks_is_fetched_exactly_or_not_at_all(world: World) -> None:
    security = world.security
    fixed = security.add("libssl", "3.5.4-1~deb13u2")
    security.publish(apt.SECURITY)
    first = world.obtain("haproxy")
    host = world.build_host()
    lock = host.choices.path.read_bytes()
    security.publish(apt.SECURITY, until="Thu, 08 Jan 2026")
    host.cache.path(first[fixed.name]).unlink()
    assert world.obtain("haproxy") == first
    shutil.rmtree(security.root)
    host.cache.path(first[fixed.name]).unlink()
    with pytest.raises(NotServed, match=r"libssl 3\.5\.4-1~deb13u2.*security index is missing"):
        world.obtain("haproxy")
    assert host.choices.path.read_bytes() == lock


@needs_apt
def test_a_forged_lock_is_refused_although_the_cache_has_its_files(world: World) -> None:
    world.choose("haproxy", "haproxy-doc")
    lock = world.build_host().choices
    haproxy, *libraries = lock.section(packages.SECTION)["amd64 whole haproxy"]
    [other] = lock.section(packages.SECTION)["amd64 whole haproxy-doc"]
    forgeries = [
        ([haproxy | {"sha256": other["sha256"]}, *libraries], "contradicts Debian's signed index"),
        ([haproxy, other, *libraries], "contradicts Debian's signed index"),
        ([haproxy | {"version": "9"}, *libraries], "does not list haproxy 9"),
        ([haproxy | {"version": "9"}, libraries[0] | {"sha256": other["sha256"]}, *libraries[1:]], "contradicts"),
        ([haproxy], "contradicts"),
        ([haproxy | {"path": "../other/a.deb"}], "malformed"),
        (["haproxy"], "malformed"),
    ]
    for debs, error in forgeries:
        lock.remember(packages.SECTION, "amd64 whole haproxy", debs)
        with pytest.raises(BakeError, match=error):
            world.obtain("haproxy")


@needs_apt
def test_a_version_that_has_left_the_index_needs_permission_on_a_new_build_host(world: World) -> None:
    world.obtain("liblua")
    world.archive.add("liblua", "6")
    world.archive.publish()
    host = replace(world.build_host("other"), accepted=frozenset(["unlistedPackages"]))
    assert packages.obtain(["liblua"], "amd64", world.cluster(), host)[0].origin.version == "5.4.7-1+b2"
    with pytest.raises(BakeError, match="accept=unlistedPackages"):
        world.obtain("liblua", build_host="other")


@needs_apt
def test_a_package_with_a_wrong_digest_is_refused(world: World) -> None:
    deb = world.archive.root / "pool/liblua_5.4.7-1+b2_amd64.deb"
    expected_digest = hash_file(deb)
    deb.write_bytes(deb.read_bytes()[:-1] + b"!")
    with pytest.raises(WrongBytes, match="liblua"):
        world.obtain("haproxy")
    assert world.build_host().cache.find(expected_digest) is None
    assert world.build_host().choices.get(packages.SECTION, "amd64 haproxy") is None


@needs_apt
def test_a_package_with_a_wrong_digest_is_refused_from_a_folder(world: World) -> None:
    deb = world.archive.root / "pool/liblua_5.4.7-1+b2_amd64.deb"
    deb.write_bytes(deb.read_bytes()[:-1] + b"!")
    world.url = str(world.archive.root)
    with pytest.raises(WrongBytes, match="liblua"):
        world.obtain("haproxy")


@needs_apt
def test_a_folder_can_be_the_mirror(world: World) -> None:
    world.url = str(world.archive.root)
    assert list(world.obtain("haproxy")) == HAPROXY_PACKAGES


@needs_apt
def test_an_index_signed_with_an_unknown_key_is_refused(world: World, keys: tuple[Key, Key]) -> None:
    world.archive.publish(key=keys[1])
    with pytest.raises(BakeError, match="signature is not Debian's") as error:
        world.obtain("haproxy")
    assert error.value.remedy and "downloads.debianMirror" in error.value.remedy


@needs_apt
def test_an_index_that_changed_after_it_was_signed_is_refused(world: World) -> None:
    index_file = world.archive.root / "dists/trixie/main/binary-amd64/Packages"
    index_file.write_text(index_file.read_text().replace("Size: ", "Size: 1"))
    with pytest.raises(BakeError, match="cannot read Debian 13 from this mirror"):
        world.obtain("haproxy")


@needs_apt
def test_the_security_archive_beside_the_mirror_is_used(world: World) -> None:
    security = world.security
    security.add("haproxy", "1:3.0.11-1+deb13u1", Depends="liblua")
    security.publish(apt.SECURITY)
    assert list(world.obtain("haproxy")) == ["haproxy_3.0.11-1+deb13u1_amd64.deb", "liblua_5.4.7-1+b2_amd64.deb"]
    assert world.progress.warnings == []


@needs_apt
def test_a_security_archive_signed_with_an_unknown_key_is_refused(world: World, keys: tuple[Key, Key]) -> None:
    security = Archive(world.tmp / "srv/debian-security", keys[1])
    security.publish(apt.SECURITY)
    with pytest.raises(BakeError, match="not Debian's"):
        world.obtain("haproxy")


@needs_apt
def test_the_mirror_in_the_build_hosts_apt_configuration_is_used(world: World) -> None:
    url = world.url
    (world.tmp / "etc/sources.list.d").mkdir(parents=True)
    (world.tmp / "etc/sources.list").write_text(f"deb {url}/nowhere bookworm main\n")
    (world.tmp / "etc/sources.list.d/debian.sources").write_text(
        f"Types: deb\n# a remark\nURIs: {url}\nSuites: bookworm bookworm-updates\nComponents: main contrib\n"
    )
    debs = packages.obtain(["haproxy"], "amd64", samples.ha(), world.build_host())
    assert [package.name for package in debs] == HAPROXY_PACKAGES
    assert f"cannot use the mirror {url}/nowhere: " in world.progress.notes[0]


@needs_apt
def test_the_error_names_an_unknown_package(world: World) -> None:
    with pytest.raises(BakeError, match="no-such-thing"):
        world.obtain("haproxy", "no-such-thing")


@needs_apt
def test_a_package_is_unpacked_without_its_dependencies(world: World) -> None:
    world.archive.add("catatonit", "0.2.1-2", content="static\n", Depends="nothing-that-is-there")
    world.archive.add("libseccomp-dev", "2.6.0-2")
    world.archive.publish()
    build_host = world.build_host()
    program = packages.static_program("catatonit", "catatonit", "amd64", build_host, world.cluster())
    assert program.path.read_text() == "static\n"
    assert program.sha256 == hashlib.sha256(b"static\n").hexdigest()
    assert program.origin.version == "0.2.1-2"
    shutil.rmtree(world.archive.root)
    program.path.write_text("changed\n")
    assert (
        packages.static_program("catatonit", "catatonit", "amd64", build_host, world.cluster()).path.read_text()
        == "static\n"
    ), "it is unpacked from the verified package again"


@needs_apt
def test_unpacked_files_are_removed_after_use(world: World) -> None:
    world.archive.add("libseccomp-dev", "2.6.0-2")
    world.archive.publish()
    for _ in range(2):
        with packages.seccomp_headers("amd64", world.build_host(), world.cluster()) as folder:
            header = folder / "usr/bin/libseccomp-dev"
            assert "changed" not in header.read_text()
            header.write_text("changed")
        assert not folder.exists()


@needs_apt
def test_the_index_and_settings_of_an_earlier_run_are_not_used(world: World) -> None:
    """apt checks an index only when it downloads the index."""
    assert list(world.obtain("haproxy")) == HAPROXY_PACKAGES
    for path in (world.build_host().build / "apt").rglob("*_Packages"):
        path.write_text(re.sub("SHA256: ..", "SHA256: 00", path.read_text()))
    (world.build_host().build / "apt/amd64/etc/apt.conf.d/old").write_text('APT::Install-Recommends "true";\n')
    (world.tmp / "choices.json").unlink()
    assert list(world.obtain("haproxy")) == HAPROXY_PACKAGES


@needs_apt
def test_the_build_hosts_other_apt_settings_are_ignored(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    config = world.tmp / "apt.conf"
    config.write_text('APT::Architecture "arm64";\nAPT::Install-Recommends "true";\n')
    monkeypatch.setenv("APT_CONFIG", str(config))
    assert list(world.obtain("haproxy")) == HAPROXY_PACKAGES


@needs_apt
def test_a_host_without_a_debian_mirror_uses_python_apts_template(world: World) -> None:
    with pytest.raises(BakeError, match=r"(?s)cannot find a Debian mirror.*`downloads.debianMirror`"):
        packages.obtain(["haproxy"], "amd64", samples.ha(), world.build_host())
    mirrors.TEMPLATE.write_text(f"Suite: {{series}}\nBaseURI: {world.url}/\n")
    debs = packages.obtain(["haproxy"], "amd64", samples.ha(), world.build_host("with a space"))
    assert [package.name for package in debs] == HAPROXY_PACKAGES


@needs_apt
def test_a_key_without_a_pinned_fingerprint_is_refused(
    world: World, keys: tuple[Key, Key], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(apt, "FINGERPRINTS", (keys[1].fingerprint,))
    with pytest.raises(BakeError, match="signature is not Debian's"):
        world.obtain("haproxy")


@needs_apt
def test_a_blocked_mirror_is_not_blamed_for_its_signature(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(QuietHandler, "do_GET", lambda handler: handler.send_error(400))
    with pytest.raises(BakeError, match=r"cannot read Debian 13 from this mirror: .* 400"):
        world.obtain("haproxy")


@needs_apt
def test_a_run_loads_each_index_once(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    paths: list[str] = []
    monkeypatch.setattr(QuietHandler, "log_request", lambda handler, *_: paths.append(handler.path))
    host = world.build_host()
    for name in ("haproxy", "apt"):
        packages.obtain([name], "amd64", world.cluster(), host)
    assert sum(path.endswith("InRelease") for path in paths) == 3
    world.obtain("liblua")
    packages.obtain(["libssl"], "amd64", world.cluster(), host)
    assert sum(path.endswith("InRelease") for path in paths) == 9, "no run trusts the index of another run"


@needs_apt
def test_all_requests_share_one_set_of_versions(world: World) -> None:
    lock = world.build_host().choices
    world.choose("haproxy", "libssl")
    security = Archive(world.archive.root / "fixes", world.archive.key)
    security.add("libc", "1.3")
    security.publish(apt.SECURITY)
    choose = partial(world.choose, "haproxy", "libssl", debian_security_mirror=f"{world.url}/fixes")
    assert choose() == []
    with pytest.raises(BakeError, match=r"(?s)would get libc as 1\.3 and as 1\.2.*os=current"):
        choose("apt")
    world.check.side_effect = [BakeError("refused"), None]
    with pytest.raises(BakeError, match="refused"):  # the lock file keeps its versions
        choose(refresh=True)
    assert choose(refresh=True) == ["amd64/libc 1.2+deb13u2 -> 1.3"]
    assert all("libc_1.3_amd64.deb" in world.obtain(name) for name in ("haproxy", "libssl"))
    assert versions.debian_versions(lock, "")["amd64/libc"] == "1.3"
    assert "security fixes up to 2026-01-01 00:00 UTC" in versions.security_status(lock)
    assert "fixes" not in lock.path.read_text(), "the lock file does not depend on the mirror"


@needs_apt
def test_outdated_lists_pending_updates(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def run() -> Result:
        return outdated.outdated(Build(world.cluster(), world.build_host(), world.tmp / "secrets", NOW))

    monkeypatch.setattr(outdated, "used_components", lambda _: {})
    world.choose("haproxy")
    lock = world.build_host().choices.path.read_bytes()
    security = world.security
    for archive in (world.archive, security):  # after a point release, both archives have a fix
        archive.add("libssl", "3.5.10-1")
    security.add("liblua", "5.4.6-1")
    security.publish(apt.SECURITY)
    world.archive.add("liblua", "5.4.8-1")
    world.archive.publish()
    assert run().document["packages"] == [
        {"name": "liblua", "arch": "amd64", "version": "5.4.7-1+b2", "newest": "5.4.8-1", "security": False},
        {"name": "libssl", "arch": "amd64", "version": "3.5.4-1~deb13u1", "newest": "3.5.10-1", "security": True},
    ]
    assert world.build_host().choices.path.read_bytes() == lock
    security.publish(apt.SECURITY, until="Fri, 02 Jan 2026")
    result = run()
    assert result.document["packages"] is None and "expired on 2026-01-02" in str(result.errors[0])


@needs_apt
def test_sites_share_versions_and_keep_their_own_packages(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def lock_all(debian: str) -> list[dict[str, str]]:
        shared = SharedWork()
        for name in ("haproxy", "libssl"):  # each site is named after its package
            host = replace(world.build_host(), site=name)
            build = Build(world.cluster(name=name), host, world.tmp / name, NOW, debian=debian, shared=shared)
            monkeypatch.setattr(host.progress, "note", notes.append)
            debian_versions.lock_debian_versions(build)
        return [versions.debian_versions(host.choices, name) for name in ("haproxy", "libssl")]

    def shipped(cluster: Cluster) -> list[Request]:
        return [Request.of([name], "whole", "amd64") for name in (cluster.name, "libc")]

    notes: list[str] = []
    monkeypatch.setattr(debian_versions, "_shipped", shipped)
    monkeypatch.setattr(debian_versions, "_tools", lambda _: [])
    first, second = lock_all("locked")
    assert "amd64/haproxy" in first and first.items() > second.items()
    security = world.security
    security.add("libssl", "3.5.10-1", Depends="libc")
    security.publish(apt.SECURITY)
    assert lock_all("locked") == [first, second]
    host = replace(world.build_host(), site="libssl")
    alone = Build(world.cluster(name="libssl"), host, world.tmp / "libssl", NOW, debian="current")
    with pytest.raises(BakeError, match="libssl shares versions with haproxy"):
        debian_versions.lock_debian_versions(alone)
    debian_versions.lock_debian_versions(replace(alone, debian="locked"))
    assert lock_all("locked") == [first, second]
    assert lock_all("current") == [site | {"amd64/libssl": "3.5.10-1"} for site in (first, second)]
    assert not [note for note in notes if "(added)" in note]
    lock_all("current")
    assert notes[-1] == "Debian has no updates for the site haproxy.", "the other site's packages were not compared"


@needs_apt
def test_an_update_keeps_its_versions_and_names_pending_fixes(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def update(debian: str | None = None) -> str:
        world.progress = RecordedProgress()
        host = Host(world.tmp)
        cluster = replace(host.create_build(host.file("ha.yaml")).cluster, debian_mirror=world.url)
        build = Build(cluster, world.build_host(), world.tmp / "secrets", NOW, debian=debian)
        debian_versions.lock_debian_versions(build, is_update=True)
        return "".join(map(str, world.progress.warning_log.entries))

    monkeypatch.setattr(debian_versions, "_shipped", lambda _: [Request.of(["haproxy"], "whole", "amd64")])
    monkeypatch.setattr(debian_versions, "_tools", lambda _: [])
    assert update() == update() == ""
    lock = world.build_host().choices
    before = lock.read()
    security = world.security
    security.add("libssl", "3.5.10-1")
    security.publish(apt.SECURITY)
    assert update().endswith("for libssl. To take them, run: doit update os=current [security-fixes]")
    assert lock.read() == before
    assert update("current") == update() == ""
    assert versions.debian_versions(lock, "")["amd64/libssl"] == "3.5.10-1"
    shutil.rmtree(security.root)
    assert update().endswith("[skipped-check:security-fixes]")
    assert update("locked") == ""


@needs_apt
def test_the_dependencies_of_own_files_are_locked_for_other_build_hosts(world: World, tmp_path: Path) -> None:
    def obtain(host: str, *names: str) -> list[str]:
        folder = shutil.copytree(tmp_path / "debs", tmp_path / f"{host} 1+1~%3a", dirs_exist_ok=True)
        local = [local_packages.read(folder / name, ["amd64"], ()) for name in names]
        request = Request.of(["libc"], "whole", "amd64", local)
        obtained = packages.obtain_request(request, world.cluster(), world.build_host(host))
        return [deb.origin.component for deb in obtained]

    (tmp_path / "debs").mkdir()
    build_deb(tmp_path / "debs/agent.deb", {}, Depends="common, absent | liblua (>= 5)")
    build_deb(tmp_path / "debs/common.deb", {}, Architecture="all")
    with pytest.raises(apt.Unresolvable, match="agent : Depends: common"):
        obtain("admin", "agent.deb")
    for host in ("admin", "colleague"):
        assert obtain(host, "agent.deb", "common.deb") == ["libc", "liblua"]
    assert len(world.build_host().choices.section(packages.SECTION)) == 1


def publish_kernels(world: World, release: str = "7.3", **options: Any) -> None:
    """Publish a kernel in Debian 13, and a split kernel in backports beside other newer packages."""
    backports = Archive(world.archive.root, world.archive.key)
    for archive, suffix in ((world.archive, ""), (backports, ".1~bpo13+1")):
        archive.add("linux-base", f"4{suffix}")
        archive.add("linux-sysctl-defaults", f"4{suffix}", Source="linux-base")
        archive.add("firmware-realtek", f"2025{suffix}", Source="firmware-nonfree")
    world.archive.add("linux-image-amd64", "6.12-1", Source="linux-signed-amd64", Depends="linux-base, libc")
    world.archive.publish()
    needs = f"linux-modules-{release}, linux-base (>> 4), libc"
    backports.add("linux-image-amd64", f"{release}-1~bpo13+1", Source="linux-signed-amd64 (7+1)", Depends=needs)
    backports.add(f"linux-modules-{release}", f"{release}-1~bpo13+1", Source="linux")
    backports.add("libc", "2~bpo13+1")
    backports.add("novelty", "1~bpo13+1")
    backports.publish(apt.BACKPORTS, **options)


def lock_kernel(world: World, *extras: str, refresh: bool = False) -> Request:
    names = ["linux-image-amd64", "linux-sysctl-defaults", "firmware-realtek", *extras]
    request = Request.of(names, "backports", "amd64")
    cluster = world.cluster(kernel="backports")
    versions.choose([request], [], cluster, world.build_host(), refresh=refresh, check=world.check)
    return request


@needs_apt
def test_only_the_kernel_and_its_firmware_come_from_backports(world: World) -> None:
    publish_kernels(world)
    request = lock_kernel(world)
    debs = packages.obtain_request(request, world.cluster(kernel="backports"), world.build_host("colleague"))
    assert {deb.origin.component: deb.origin.version for deb in debs} == {
        "firmware-realtek": "2025.1~bpo13+1",
        "libc": "1.2+deb13u2",
        "linux-base": "4.1~bpo13+1",
        "linux-image-amd64": "7.3-1~bpo13+1",
        "linux-modules-7.3": "7.3-1~bpo13+1",
        "linux-sysctl-defaults": "4",
    }
    with pytest.raises(apt.Unresolvable, match="novelty"):
        lock_kernel(world, "novelty")
    assert "linux-image-amd64_6.12-1_amd64.deb" in world.obtain("linux-image-amd64", kernel="backports")


@needs_apt
def test_a_newer_backports_kernel_is_reported_but_not_taken(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "1")  # a package that is published again keeps its bytes
    publish_kernels(world)
    request = lock_kernel(world)
    cluster = world.cluster(kernel="backports")
    assert not list(pending.updates(cluster, world.build_host()))
    publish_kernels(world, "7.4")
    lock_kernel(world)
    assert list(pending.updates(cluster, world.build_host())) == [
        ("linux-image-amd64", "amd64", "7.3-1~bpo13+1", "7.4-1~bpo13+1", True)
    ]
    world.archive.add("libc", "1.3")  # not a security fix
    world.archive.publish()
    pending.warn_about_fixes(cluster, world.build_host(), "update")
    assert "security fixes for linux-image-amd64." in str(world.progress.warning_log.entries[-1])
    with pytest.raises(BakeError, match=r"(?s)does not list .*linux-image-amd64 7\.3.*os=current"):
        packages.obtain_request(request, cluster, world.build_host("colleague"))
    lock_kernel(world, refresh=True)
    assert versions.debian_versions(world.build_host().choices, "")["amd64/linux-image-amd64"] == "7.4-1~bpo13+1"


@needs_apt
def test_the_backports_kernel_needs_a_current_and_signed_index(world: World, keys: tuple[Key, Key]) -> None:
    with pytest.raises(BakeError, match=r"(?s)cannot read trixie-backports.*`downloads.debianMirror`"):
        lock_kernel(world)
    suites = world.archive.root / "dists"
    shutil.copytree(suites / apt.SUITE, suites / apt.BACKPORTS)  # would silently give the standard kernel
    with pytest.raises(BakeError, match=r"cannot read trixie-backports.*another index"):
        lock_kernel(world)
    publish_kernels(world, key=keys[1])
    with pytest.raises(BakeError, match="signature is not Debian's"):
        lock_kernel(world)
    publish_kernels(world, until="Fri, 02 Jan 2026")
    with pytest.raises(BakeError, match=r"(?s)expired on 2026-01-02.*`downloads.debianMirror`.*trixie-backports"):
        lock_kernel(world, refresh=True)
