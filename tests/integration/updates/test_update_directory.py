"""Write the bundles of several clusters into one directory, and read them as the machines do."""

import errno
import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake import kubectl_plugin as plugin
from nodebake.agent.host.files import write_atomic
from nodebake.agent.update.bundle import open_bundle
from nodebake.agent.update.command import stored_bundles
from nodebake.builder.commands import main
from nodebake.builder.commands.verify import Verifier
from nodebake.builder.formats import split
from nodebake.builder.formats.update_directory import files_of
from nodebake.builder.site import handover
from nodebake.builder.site.context import Build
from nodebake.builder.util import hashing
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import linux
from nodebake.protocol.errors import InstallError
from tests.integration.updates.written_bundles import machine, read, write_bundle
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import merged
from tests.support.builder.doit_runs import size_with_blobs
from tests.support.manual import runbook

pytestmark = [pytest.mark.slow, pytest.mark.needs("openssl")]
CONTENT = hashlib.shake_128().digest(3_500_000)
SMALL = b"a small layer"


def site(folder: Path, name: str, *lines: str, since: int | None = None) -> Build:
    host = Host(folder)
    return host.record(host.file(f"{name}.yaml", merged(FILE, f"name: {name}", *lines)), since=since)


def limited(folder: Path, size: str = "1MB") -> Build:
    host = Host(folder)
    return host.record(host.file("ha.yaml", FILE + (size and f"media: {{maxFileSize: {size}}}\n")))


def stored(build: Build) -> list[bytes]:
    return sorted(file.read_bytes() for file in build.paths.shared_updates.glob("blobs/*"))


def flip(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[-1] ^= 1
    path.write_bytes(content)


def truncate(path: Path) -> None:
    os.truncate(path, path.stat().st_size - 7)


def replace_by_fifo(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


def test_twenty_sites_need_one_copy_of_the_software_and_nothing_else_is_a_blob(tmp_path: Path) -> None:
    first = site(tmp_path, "shop")
    alone = write_bundle(first, CONTENT, SMALL)
    inodes = [file.stat().st_ino for file in files_of(alone)]
    for number in range(19):
        write_bundle(site(tmp_path, f"shop-update-{number}"), CONTENT, SMALL)
    assert len(list(alone.parent.glob("*.tar"))) == 20 and first.paths.updates == [alone]
    assert sum(file.stat().st_size for file in alone.parent.rglob("*")) < 1.2 * size_with_blobs(alone)
    assert stored(first) == sorted([CONTENT, SMALL]) and read(first, alone) == [CONTENT, SMALL]
    assert [file.stat().st_ino for file in files_of(alone)] == inodes, "no blob was written again"


def test_two_sites_refuse_each_others_bundle(tmp_path: Path) -> None:
    north, south = site(tmp_path, "north"), site(tmp_path, "south")
    bundles = {build: write_bundle(build, SMALL) for build in (north, south)}
    for build, other in ((north, south), (south, north)):
        assert read(build, bundles[build]) == [SMALL]
        with pytest.raises(InstallError, match="signed with the key of another cluster"):
            read(build, bundles[other])
        with pytest.raises(BakeError, match="no known SHA256SUMS of this cluster"):
            Verifier(build).verify(bundles[other])


@pytest.mark.parametrize("limit", ["", "1MB"])
@pytest.mark.parametrize(
    ("damage", "fault"),
    [(flip, "damaged"), (truncate, "damaged"), (Path.unlink, "missing"), (replace_by_fifo, "missing")],
)
def test_each_bad_blob_is_named_before_any_upload(
    tmp_path: Path, limit: str, damage: Callable[[Path], object], fault: str
) -> None:
    build = limited(tmp_path, limit)
    path = shutil.copytree(write_bundle(build, CONTENT, b"intact", SMALL).parent, tmp_path / "usb") / "ha-update-1.tar"
    assert Verifier(build).verify(path).startswith("updates/ha-update-1.tar of the cluster ha, intact")
    *_, large, _, small = files_of(path)
    damage(large)
    damage(small)
    message = rf": blobs/{large.name} is {fault}, blobs/{small.name} is {fault}(\.|\n)"
    service = Mock()
    with pytest.raises(InstallError, match=message), open_bundle(machine(build), path) as bundle:
        stored_bundles.distribute(bundle, service, has_peers=True)
    assert not service.mock_calls
    with pytest.raises(BakeError, match=message):
        Verifier(build).verify(path)
    with pytest.raises(BakeError, match=message):
        Verifier(build).verify_directory(path.parent)


def test_verify_hashes_each_file_of_a_directory_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    build = limited(tmp_path)
    bundle = write_bundle(build, CONTENT, SMALL)
    (bundle.parent / "ha-receipt.json").touch()
    verifier = Verifier(build)
    monkeypatch.setattr(hashlib, "file_digest", file_digest := Mock(wraps=hashlib.file_digest))
    assert verifier.verify_directory(bundle.parent).startswith("6 files of the cluster ha, intact")
    assert verifier.verify_directory(build.paths.folder).startswith("6 files of the cluster ha, intact")
    assert file_digest.call_count == 6


def test_verify_refuses_a_directory_with_another_sites_bundle(tmp_path: Path) -> None:
    north = site(tmp_path, "north")
    write_bundle(site(tmp_path, "south"), SMALL)
    write_bundle(north, SMALL)
    assert "intact" in Verifier(north).verify_directory(north.paths.folder)
    with pytest.raises(BakeError, match=r"south-update-1\.tar: .* no known SHA256SUMS of this cluster"):
        Verifier(north).verify_directory(north.paths.shared_updates)


def test_a_build_repairs_a_damaged_blob(tmp_path: Path) -> None:
    build = limited(tmp_path, "")
    flip(*files_of(write_bundle(build, SMALL)))
    assert read(build, write_bundle(build, SMALL)) == [SMALL]


def test_the_list_has_only_the_sites_own_files(tmp_path: Path) -> None:
    write_bundle(site(tmp_path, "south"), SMALL, b"private")
    north = site(tmp_path, "north")
    bundle = write_bundle(north, SMALL)
    assert {file.resolve() for file in handover.current_files(north)} == {bundle, *files_of(bundle)}
    assert "intact" in Verifier(north).verify(*files_of(bundle))


def test_a_reviewer_checks_the_directory_with_the_lists_of_all_sites(tmp_path: Path) -> None:
    copy, compare = (step for step in runbook.steps("review-the-updates-of-many-sites") if step.commands)
    media = tmp_path / "media"
    write_bundle(site(tmp_path, "south"), SMALL, b"private")
    [blob] = files_of(write_bundle(site(tmp_path, "north"), SMALL))

    def review(manipulation: str) -> str:
        script = f"rm -rf DIR; mkdir DIR; {copy.commands} cd DIR; {manipulation}; {compare.commands}"
        command = ["bash", "-ec", script.replace("DIR", str(media))]
        return subprocess.run(command, cwd=tmp_path / "build", capture_output=True, text=True).stdout

    assert review("true").splitlines() == compare.promised
    assert review("echo {} >updates/north-receipt.json").splitlines() == compare.promised
    assert "west-receipt" in review("echo {} >updates/west-receipt.json")
    assert "north-receipt" in review("truncate -s 2M updates/north-receipt.json")
    path = f"updates/blobs/{blob.name}"
    for manipulation in (f"echo >>{path}", f"rm {path}", f"touch {path}.exe", f"ln -s / {path}.link"):
        output = review(manipulation)
        assert path in output and "all intact" not in output


def test_sites_with_different_limits_share_the_directory(tmp_path: Path) -> None:
    repeating = bytes(2_500_000)  # has two equal pieces
    sites = {limit: site(tmp_path, f"s{limit}", f"media: {{maxFileSize: {limit}M}}") for limit in (1, 2)}
    bundles = {limit: write_bundle(build, CONTENT, repeating) for limit, build in sites.items()}
    for limit, build in sites.items():
        assert max(file.stat().st_size for file in files_of(bundles[limit])) == limit * 10**6
        assert read(build, bundles[limit]) == [CONTENT, repeating]


def test_another_limit_is_the_same_generation_and_leaves_no_earlier_file(tmp_path: Path) -> None:
    for size, count in (("", 1), ("1M", 4), ("2Mi", 2), ("", 1)):
        build = limited(tmp_path, size)
        assert write_bundle(build, CONTENT).name == "ha-update-1.tar" and len(stored(build)) == count


def test_earlier_bundles_leave_the_directory_with_the_blobs_that_no_site_needs(tmp_path: Path) -> None:
    write_bundle(site(tmp_path, "south"), b"shared")
    write_bundle(site(tmp_path, "north"), b"shared", b"first")
    north = site(tmp_path, "north", "kubelet: {maxPods: 90}")
    write_bundle(north, b"overwritten")
    newest = write_bundle(north, b"newest")
    assert north.paths.updates == [newest] and stored(north) == [b"newest", b"shared"]
    kept = [read(north, path) for path in sorted(north.paths.replaced.glob("*.tar"))]
    assert kept == [[b"shared", b"first"], [b"overwritten"]]


def test_the_bundle_of_a_minor_version_stays_until_the_site_has_installed_it(tmp_path: Path) -> None:
    for version in ("v1.35.12", "v1.36.8", "v1.37.3"):
        build = site(tmp_path, "ha", f"kubernetes: {{version: {version}}}")
        write_bundle(build, version.encode())
    assert stored(build) == [b"v1.36.8", b"v1.37.3"]
    write_bundle(site(tmp_path, "ha", "kubernetes: {version: v1.37.3}", since=2), b"v1.37.3")
    assert stored(build) == [b"v1.37.3"]


def test_the_last_bundle_of_each_minor_version_on_the_way_stays(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for version, max_pods in (("v1.35.12", 90), ("v1.36.8", 90), ("v1.36.8", 80), ("v1.37.3", 80), ("v1.37.3", 70)):
        build = site(tmp_path, "ha", f"kubernetes: {{version: {version}}}", f"kubelet: {{maxPods: {max_pods}}}")
        write_bundle(build, version.encode())
    assert [read(build, path) for path in build.paths.updates] == [[b"v1.36.8"], [b"v1.37.3"]]
    assert "Kept ha-update-3.tar" in "".join(capsys.readouterr())


def test_the_list_drops_the_blobs_of_a_replaced_bundle_although_another_site_needs_them(tmp_path: Path) -> None:
    north = site(tmp_path, "north")
    for build in (north, site(tmp_path, "south")):
        write_bundle(build, SMALL, b"only in a full bundle")
    bundle = write_bundle(north, SMALL)
    expected = {bundle, *files_of(bundle)}
    assert {file.resolve() for file in handover.current_files(north)} == expected
    write_atomic(north.paths.report, "")
    listed = handover.write(north, handover.parts_in([handover.checksums(north, [north.paths.report])]))
    assert {(north.paths.folder / name).resolve() for name in listed} == {*expected, north.paths.report}


def test_further_sites_do_not_read_a_blob_again_when_they_replace_a_bundle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    builds = [site(tmp_path, name) for name in ("north", "south", "west")]
    [blob] = {file for build in builds for file in files_of(write_bundle(build, CONTENT))}
    hash_file = Mock(wraps=hashing.hash_file)
    monkeypatch.setattr(hashing, "hash_file", hash_file)
    for build in builds:
        write_bundle(build, CONTENT)
    assert blob.name not in [call.args[0].name for call in hash_file.call_args_list]


def test_a_full_disk_without_hard_links_leaves_no_partial_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    build = limited(tmp_path, "")
    write_bundle(build, SMALL)

    def link(target: Path, _: Path) -> None:
        code = errno.EEXIST if target.exists() else errno.EXDEV
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(Path, "hardlink_to", link)
    with monkeypatch.context() as patch, pytest.raises(BakeError, match="the disk is full"):
        for module, name in ((os, "sendfile"), (linux, "copy_file_range"), (os, "pwrite")):
            patch.setattr(module, name, Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        write_bundle(build, b"newer")
    write_bundle(build, b"newer")
    assert [read(build, path) for path in build.paths.replaced.glob("*.tar")] == [[SMALL]]


def test_the_clusters_directory_may_be_a_link_to_another_disk(tmp_path: Path) -> None:
    build = limited(tmp_path)
    write_bundle(build, SMALL)
    build.paths.folder.symlink_to(build.paths.folder.rename(tmp_path / "encrypted"))
    bundle = write_bundle(build, SMALL)
    assert "intact" in Verifier(build).verify(bundle)


def test_a_copy_in_place_of_the_link_is_refused(tmp_path: Path) -> None:
    build = limited(tmp_path)
    build.paths.updates_link.mkdir()
    with pytest.raises(BakeError, match=r"(?s)ha/updates.*cannot link.*move it away"):
        write_bundle(build, SMALL)


def test_a_failed_build_keeps_the_earlier_bundle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    build = limited(tmp_path)
    earlier = write_bundle(build, SMALL)
    monkeypatch.setattr("nodebake.builder.formats.archive.write", Mock(side_effect=OSError(28, "No space left")))
    with pytest.raises(BakeError, match="the disk is full"):
        write_bundle(site(tmp_path, "ha", "kubelet: {maxPods: 90}"), CONTENT)
    assert build.paths.updates == [earlier] and stored(build) == [SMALL]
    monkeypatch.setattr("nodebake.builder.formats.update_directory.MAX_PIECES", 3)
    with pytest.raises(BakeError, match="more than 3 pieces"):
        write_bundle(limited(tmp_path), CONTENT)


def test_the_plugin_uploads_only_the_sites_blobs_and_names_a_missing_one(tmp_path: Path) -> None:
    write_bundle(site(tmp_path, "south"), b"private")
    build = limited(tmp_path)
    bundle = write_bundle(build, CONTENT, SMALL)
    request = plugin.Request(plugin.parse(["update", str(bundle)]))
    for name, path in request._uploads.items():
        write_atomic(tmp_path / "upload" / name, path.read_bytes())
    assert read(build, tmp_path / "upload" / request.words[1]) == [CONTENT, SMALL]
    assert sum(request._sizes.values()) == size_with_blobs(bundle)
    blob = files_of(bundle)[1]
    replace_by_fifo(blob)
    with pytest.raises(plugin.PluginError, match=f"lacks blobs/{blob.name}\n"):
        plugin.Request(plugin.parse(["update", str(bundle)]))


def test_a_forged_manifest_cannot_make_the_plugin_upload_another_file(tmp_path: Path) -> None:
    bundle = write_bundle(limited(tmp_path), SMALL)
    [blob] = files_of(bundle)
    bundle.write_bytes(bundle.read_bytes().replace(f"blobs/{blob.name}".encode(), b"blobs/../../../ha.yaml"))
    assert [*plugin.Request(plugin.parse(["update", str(bundle)]))._uploads.values()] == [bundle]


def test_a_link_on_the_media_cannot_make_the_plugin_upload_another_file(tmp_path: Path) -> None:
    bundle = write_bundle(limited(tmp_path), SMALL)
    [blob] = files_of(bundle)
    blob.unlink()
    blob.symlink_to(tmp_path / "ha.yaml")
    with pytest.raises(plugin.PluginError, match=f"lacks blobs/{blob.name}\n"):
        plugin.Request(plugin.parse(["update", str(bundle)]))


def test_a_failed_split_keeps_the_earlier_file(tmp_path: Path) -> None:
    target = Host(tmp_path).file("export.tar")
    with pytest.raises(BakeError, match="more than 1000 pieces"), split.writing(target, 1) as whole:
        whole.write_bytes(bytes(1001))
    assert list(tmp_path.iterdir()) == [target]


def test_an_iso_above_the_limit_fails_a_build_but_no_update(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodebake.builder.site.last_build.remember", lambda *_: None)
    build = limited(tmp_path)
    iso = build.paths.seed(build.cluster.nodes[0])
    write_atomic(iso, CONTENT)
    with pytest.raises(BakeError, match=r"(?s)ha.yaml:7:.*control-1.iso.*media.type: thin.*to 4M"):
        main.finish(build, ["node"], [handover.checksums(build, [iso])])
    assert not build.paths.checksums[0].exists()
    main.finish(build, ["update"], [handover.checksums(build, [iso, build.paths.listed(write_bundle(build))])])
    assert iso.name in build.paths.checksums[0].read_text()
    handover.check_sizes(
        limited(tmp_path, "4M"), handover.parts_in([handover.checksums(build, [iso])]), isos_must_fit=True
    )


@pytest.mark.parametrize(("size", "remedy"), [("4GiB", "4095Mi"), ("4k", "4000M"), ("4000", ""), ("DVD", "500G")])
def test_a_bad_limit_is_refused_with_its_line(tmp_path: Path, size: str, remedy: str) -> None:
    with pytest.raises(BakeError, match=f"(?s)ha.yaml:7:.*->.*{remedy}"):
        limited(tmp_path, size)
