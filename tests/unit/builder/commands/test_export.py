"""`doit export` and `doit import`, with one small download.

integration/dependencies/test_air_gap.py has a whole cluster.
"""

import io
import subprocess
import tarfile
import zipfile
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.commands import export, outdated
from nodebake.builder.formats.archive import Blob
from nodebake.builder.site.context import Build
from nodebake.builder.sources import binaries, definitions, export_file, wheels
from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.http.download import fetch_unpinned
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.dependencies.sources import plant, sha256
from tests.support.sites import many_sites
from tests.support.sites.kills import copies_at_each_step


def site(folder: Path) -> Build:
    folder.mkdir()
    return Host(folder).create_build(Host(folder).file("ha.yaml"))


@pytest.fixture
def outside(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Build:
    build = site(tmp_path / "outside")
    digest = plant(build.host)
    LockEntry(build.host, "charts", "app").replace(digest)
    monkeypatch.setattr(export, "_downloads", lambda _: [build.host.cache.path(digest)])
    monkeypatch.setattr("nodebake.builder.sources.releases.is_cut_off", lambda _: False)
    monkeypatch.setattr(wheels, "collect", lambda folder, _: (folder / f"{'long' * 30}.whl").write_text("wheel"))
    monkeypatch.setattr(wheels, "own_wheel", lambda: b"Nodebake")
    return build


@pytest.fixture
def inside(tmp_path: Path) -> Build:
    return site(tmp_path / "inside")


def exported(build: Build) -> tuple[str, str]:
    export.write_export(build)
    path = build.host.build / "ha-export.tar"
    return str(path), hash_file(path)


def assert_refused(build: Build, words: tuple[str, ...], message: str) -> None:
    with pytest.raises(BakeError, match=message):
        export.import_export(build, *words)
    assert [path.name for path in build.cluster.file.parent.rglob("*") if path.is_file()] == ["ha.yaml"]


def test_an_import_trusts_only_what_the_exporting_host_has_verified(outside: Build, inside: Build) -> None:
    outside.host.choices.remember("charts", "forged", plant(outside.host))
    export.import_export(inside, *exported(outside))
    assert inside.host.cache.find(LockEntry(inside.host, "charts", "app").verified())
    assert LockEntry(inside.host, "charts", "forged").verified() is None
    assert not outside.store_dir.exists() and not inside.store_dir.exists()


def test_one_export_has_the_downloads_of_all_sites(outside: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    def downloads(build: Build) -> list[Path]:
        with build.host.cache.temporary() as file:
            file.write_text(build.cluster.name)
            return [build.host.cache.add(file, hash_file(file))]

    def builds(root: Path) -> list[Build]:
        root.mkdir(exist_ok=True)
        return [Host(root).create_build(file) for file in many_sites.write(root, ams1="", fra1="")]

    monkeypatch.setattr(export, "_downloads", downloads)
    sites = builds(outside.cluster.file.parent)
    export.write_export(sites[0], None, sites)
    path = outside.host.build / "sites-export.tar"
    first, second = builds(outside.cluster.file.parent.with_name("inside"))
    export.import_export(first, str(path), hash_file(path))
    assert second.host.imported and all(second.host.cache.find(sha256(name)) for name in (b"ams1", b"fra1"))


def test_an_export_fits_the_smallest_limit_of_all_sites(outside: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    limits = []
    monkeypatch.setattr(export, "_downloads", lambda _: [])
    write = export_file.write

    def watch(*arguments: Any) -> str:
        limits.append(arguments[-1])
        return write(*arguments)

    monkeypatch.setattr(export_file, "write", watch)
    root = outside.cluster.file.parent
    files = many_sites.write(root, ams1="", fra1="media: {maxFileSize: 2Gi}", lon1="media: {maxFileSize: 3Gi}")
    sites = [Host(root).create_build(file) for file in files]
    export.write_export(sites[0], None, sites)
    assert limits == [2 << 30]


def test_each_site_stops_an_export_unless_its_own_file_acknowledges_the_problem(outside: Build) -> None:
    root = outside.cluster.file.parent
    audit = "kubernetes: {apiServer: {auditPolicy: {rules: [{level: Request, resources: [{group: ''}]}]}}}\n"
    files = many_sites.write(root, audit, ams1="acknowledgedWarnings: [logged-credentials]", fra1="", lon1="")
    sites = [Host(root).create_build(file) for file in files]
    with pytest.raises(BakeError, match=r"(?s)fra1\.yaml.*lon1\.yaml") as caught:
        export.write_export(sites[0], None, sites)
    assert "ams1.yaml" not in str(caught.value) and not list(root.glob("build/*.tar"))


def test_an_export_warns_of_advisories_and_of_a_password_in_git(outside: Build) -> None:
    host = Host(outside.cluster.file.parent)
    host.file(".gitignore", "/build/\n")
    host.file("password", "hunter2\n")
    settings = "versions: {runc: v1.5.0}\ndownloads: {hosts: [{host: a.test, username: u, passwordFile: password}]}\n"
    build = host.create_build(host.file("ha.yaml", f"{FILE}{settings}acknowledgedWarnings: [secret-in-git]\n"))
    exported(build)
    kinds = {warning.name.partition(":")[0] for warning in build.host.progress.warning_log.entries}
    assert kinds == {"advisories", "secret-in-git"}


def test_after_an_import_outdated_asks_no_server(outside: Build, inside: Build) -> None:
    export.import_export(inside, *exported(outside))
    with pytest.raises(BakeError, match="run doit outdated on the connected host"):
        outdated.outdated(inside)


def test_tar_reads_an_export(outside: Build) -> None:
    assert subprocess.check_output(["tar", "-xOf", exported(outside)[0], "wheels"]) == b"wheel"


def test_a_changed_truncated_or_extended_file_is_refused(outside: Build, inside: Build) -> None:
    path, digest = exported(outside)
    data = Path(path).read_bytes()
    changed = [data[:offset] + b"\xff" + data[offset + 1 :] for offset in range(0, len(data), 199)]
    for content in (b"", data[:-1], data + b"\0", *changed):
        Path(path).write_bytes(content)
        assert_refused(inside, (path, digest), "SHA-256 does not match")


def test_a_file_that_changes_after_its_verification_is_refused(outside: Build, inside: Build) -> None:
    path, digest = exported(outside)
    with Path(path).open("rb") as file:
        manifest = export_file.verify(file, digest, inside.host)
        Path(path).write_bytes(Path(path).read_bytes().replace(b"foreign", b"hostile"))
        with pytest.raises(BakeError, match="differs from the export's list of files"):
            export_file.unpack(file, manifest, inside.host)


def in_pieces(build: Build, size: int) -> tuple[list[Path], str]:
    export.write_export(replace(build, cluster=replace(build.cluster, max_file_size=size)))
    pieces = sorted(build.host.build.glob("ha-export.tar.[0-9]*"))
    return pieces, sha256(b"".join(map(Path.read_bytes, pieces)))


def test_the_pieces_of_an_export_replace_earlier_files_and_are_imported(outside: Build, inside: Build) -> None:
    path, whole_digest = exported(outside)
    in_pieces(outside, 1000)
    pieces, digest = in_pieces(outside, 1539)
    assert digest == whole_digest and not Path(path).exists()
    assert {piece.stat().st_mode & 0o777 for piece in pieces} == {0o600}
    export.import_export(inside, str(pieces[0]), digest)
    assert inside.host.cache.find(plant(outside.host))


def test_a_wrong_piece_is_named_and_its_list_is_not_trusted(outside: Build, inside: Build) -> None:
    (first, second, third), digest = in_pieces(outside, 2000)
    words = (str(first), digest)
    first.with_suffix(".003").write_text("stale")
    assert_refused(inside, words, "tar.003 is from another export")
    second.write_bytes(bytes(2000))
    third.unlink()
    assert_refused(inside, words, f"because {second.name} is damaged, {third.name} is missing")
    subprocess.run(["sh", "-c", "sha256sum *.00[01] >ha-export.tar.pieces"], cwd=first.parent, check=True)
    assert_refused(inside, words, "SHA-256 does not match")
    first.with_suffix(".pieces").unlink()
    assert_refused(inside, words, "put ha-export.tar.pieces next to")


def exported_after(build: Build, base: str, *added: bytes) -> tuple[str, str]:
    """Export with further downloads, one day later for each."""
    files = list(export._downloads(build))
    for content in added:
        files.append(build.host.cache.path(sha256(content)))
        files[-1].write_bytes(content)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(export, "_downloads", lambda _: files)
        export.write_export(replace(build, now=NOW + timedelta(days=len(added))), base)
    path = build.host.build / f"ha-export-after-{base[:12]}.tar"
    return str(path), hash_file(path)


def test_an_export_leaves_out_its_bases_and_an_import_names_those_that_it_lacks(outside: Build, inside: Build) -> None:
    first = exported(outside)
    second = exported_after(outside, first[1], b"tree")
    third = exported_after(outside, second[1], b"tree", b"htop")
    with tarfile.open(third[0]) as tar:
        assert tar.getnames() == ["manifest", f"downloads/{sha256(b'htop')}"]
    assert_refused(inside, third, f"ha-export.tar, SHA-256 {first[1]}\n.*{second[1]}\n.*order, and")
    for words in (first, second, third):
        export.import_export(inside, *words)

    inside.host.cache.path(sha256(b"tree")).unlink()
    with pytest.raises(BakeError, match=f"exports:\n.*{second[1]}\n.*accept=olderExport"):
        export.import_export(inside, *third)
    inside.host.accepted = frozenset({"olderExport"})
    for words in (second, third):
        export.import_export(inside, *words)


def test_a_new_nodebake_is_carried_once(outside: Build, inside: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    first = exported(outside)
    export.import_export(inside, *first)
    with monkeypatch.context() as patch:
        patch.setattr(wheels, "own_wheel", lambda: b"a newer Nodebake")
        second = exported_after(outside, first[1])
        third = exported_after(outside, second[1])
    assert subprocess.check_output(["tar", "-xOf", second[0], "wheels"]) == b"wheel"
    with pytest.raises(BakeError, match=second[1]):
        export.import_export(inside, *third)


def test_an_export_removes_the_temporary_files_of_killed_exports(outside: Build) -> None:
    _, base = exported(outside)
    folder = outside.host.build
    splitting = replace(outside, cluster=replace(outside.cluster, max_file_size=2000))
    copies = copies_at_each_step(folder, lambda: export.write_export(splitting, base))
    leftovers = {folder / path.name for copy in copies for path in copy.glob(".*export*")}
    assert leftovers
    unrelated = {folder / ".lock", folder / "other-export.tar"}
    for path in leftovers | unrelated:
        path.touch()
    exported(outside)
    assert set(filter(Path.exists, leftovers | unrelated)) == unrelated


@pytest.mark.parametrize("base", ["0" * 64, "../../ha.lock"])
def test_an_unknown_base_is_refused(outside: Build, base: str) -> None:
    with pytest.raises(BakeError, match="no record of an export"):
        export.write_export(outside, base)


def test_a_manifest_cannot_name_a_path(outside: Build, inside: Build, tmp_path: Path) -> None:
    blob = Blob.of("downloads/../../../dodo.py", b"")
    parts = [(blob.part.name, "../../../dodo.py", 0)]
    manifest = export_file.Manifest(created=NOW, nodebake=sha256(b"Nodebake"), lock={}, verified=set(), parts=parts)
    digest = export_file.write(tmp_path / "hostile", manifest, [blob], outside.host)
    assert_refused(inside, (str(tmp_path / "hostile"), digest), "differs from the export's list of files")


def test_wrong_arguments_are_refused(inside: Build) -> None:
    file = inside.cluster.file
    assert_refused(inside, (str(file), "0"), "the SHA-256 is malformed")
    assert_refused(inside, (str(file.parent), "0" * 64), "Is a directory")
    assert_refused(inside, (str(file), hash_file(file)), "not an export")


def test_an_export_needs_its_own_nodebake(outside: Build, inside: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    words = exported(outside)
    monkeypatch.setattr(wheels, "own_wheel", lambda: b"an older Nodebake")
    assert_refused(inside, words, "another Nodebake")


def test_an_older_export_needs_permission(outside: Build, inside: Build) -> None:
    newer = exported(replace(outside, now=NOW + timedelta(days=1)))
    export.import_export(inside, *newer)
    export.import_export(inside, *newer)
    with pytest.raises(BakeError, match="accept=olderExport"):
        export.import_export(inside, *exported(outside))
    inside.host.accepted = frozenset({"olderExport"})
    export.import_export(inside, *exported(outside))
    assert inside.host.imported == "2026-12-01 00:00:00 UTC"
    with pytest.raises(BakeError, match="builds from an import"):  # it would give old packages a new date
        exported(inside)


@pytest.mark.parametrize(
    "obtain",
    [
        lambda build: fetch_unpinned("https://127.0.0.1:1/index.yaml", build.host, limit=1),
        lambda build: packages.obtain(["tree"], "amd64", build.cluster, build.host),
        lambda build: binaries.obtain(load_components()["runc"], "amd64", replace(build.host, source="modules")),
        lambda build: definitions.obtain(load_components()["metallb"], build.host, released=False),
    ],
)
def test_after_an_import_nothing_is_downloaded_or_compiled(
    outside: Build, inside: Build, obtain: Callable[[Build], object]
) -> None:
    inside.cluster = replace(inside.cluster, packages="current")
    assert inside.updates_debian
    export.import_export(inside, *exported(outside))
    with pytest.raises(BakeError, match=r"(?s)this site directory downloads nothing.*doit export"):
        obtain(inside)
    assert not inside.updates_debian


def test_the_wheel_has_executable_programs_and_no_cluster_files() -> None:
    with zipfile.ZipFile(io.BytesIO(wheels.own_wheel())) as wheel:
        assert wheel.getinfo("nodebake/overlays/common/opt/nodebake/first-boot").external_attr >> 16 == 0o100755
        assert [name for name in wheel.namelist() if "/clusters/" in name or name.endswith(".pyc")] == []
