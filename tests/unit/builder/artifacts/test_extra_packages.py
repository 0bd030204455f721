"""Extra packages: their entries in the cluster file, their files, and the warnings about their scripts."""

from pathlib import Path

import pytest

from nodebake.builder.artifacts.operating_system import image, tree
from nodebake.builder.artifacts.operating_system.extras import ExtraPackage
from nodebake.builder.model.files import File
from tests.support.builder.cluster_files import cluster, errors, load
from tests.support.dependencies import debs

UNIT = {"lib/systemd/system/a.service": "[Install]\nRequiredBy=b.service\n"}
ENABLE = "deb-systemd-helper enable 'a.service' >/dev/null || true\n"


@pytest.mark.parametrize(
    ("script", "is_enabled", "expected"),
    [
        ("# adduser a\n" + ENABLE, True, "scripts. Look for other steps"),
        ("if deb-systemd-helper debian-installed 'a.service'; then\n" + ENABLE, False, "scripts. Look for other steps"),
        ("systemctl enable a", False, "add `a.service` to operatingSystem.units"),
        ('U="x"\nid x || /usr/sbin/useradd -r \\\n\t-c "An agent" "$U" 2>/dev/null\n' + ENABLE, False, "add `u x` to"),
        ("addgroup --system y; adduser x y", False, "add `g y`, `m x y` to"),
        ("update-alternatives --install /bin/a a /bin/b 5", False, "`L /usr/local/bin/a - - - - /bin/b`"),
        ("ucf --three-way /usr/share/a /etc/a", False, "`C /etc/a - - - - /usr/share/a`"),
        ("if ! setcap cap_net_raw+ep /bin/a; then", False, "/bin/a`. Run that program with sudo"),
        ("uuidgen > /etc/id", False, "Skipped commands: `uuidgen > /etc/id`"),
    ],
)
def test_skipped_steps_are_named(tmp_path: Path, script: str, is_enabled: bool, expected: str) -> None:
    package = ExtraPackage(debs.build(tmp_path / "agent.deb", {**UNIT, "DEBIAN/postinst": script}))
    [warning] = package.warnings()
    assert warning.name == "package-setup:agent" and expected in warning.text
    assert package.enabled_units() == ["a.service"] * is_enabled


@pytest.mark.parametrize(
    ("path", "names"),
    [
        ("usr/share/vim/tutor.ko", []),
        ("lib/modules/6/a.ko.xz", ["secure-boot-modules:agent"]),
        ("opt/agent/run", ["package-setup:agent"]),
        ("etc/init.d/agent", ["package-setup:agent"]),
    ],
)
def test_files_with_limits_are_named(tmp_path: Path, path: str, names: list[str]) -> None:
    package = ExtraPackage(debs.build(tmp_path / "agent.deb", {path: ""}))
    assert [warning.name for warning in package.warnings()] == names


@pytest.mark.parametrize("path", ["host/file", "usr/local/bin/a", "lib/a/b", "usr"])
def test_links_are_followed_only_within_the_image(tmp_path: Path, path: str) -> None:
    root = tmp_path / "root"
    (root / "usr/lib").mkdir(parents=True)
    (root / "lib").symlink_to("usr/lib")
    first = debs.build(tmp_path / "first.deb", {"lib/a": "", "host": tmp_path})
    assert tree.add_package(first, root) == [root / "usr/lib/a"]
    with pytest.raises(tree.UnusablePackage, match="cannot hold"):
        tree.add_package(debs.build(tmp_path / "second.deb", {path: ""}), root)
    assert not (tmp_path / "file").exists()


def test_a_packages_link_packs_no_file_of_the_build_host(tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_text("secret")
    root = tmp_path / "root"
    root.mkdir()
    folder = "usr/share/ca-certificates/vendor"
    targets = {"a": key, "b": Path("../../../../../key"), "c": Path("a.crt"), "d": Path("own")}
    links = {f"{folder}/{name}.crt": target for name, target in targets.items()}
    with tree.extra_packages([debs.build(tmp_path / "first.deb", {f"{folder}/own": "public", **links})], root):
        assert tree._certificate_bundle(root)[1].data == b"public"
    assert {name: (root / name).readlink() for name in links} == links
    second = debs.build(tmp_path / "second.deb", {f"{folder}/own": key})
    with pytest.raises(tree.UnusablePackage, match="replaces the file"), tree.extra_packages([second], root):
        pass


def test_a_link_that_leaves_the_image_only_later_is_refused(tmp_path: Path) -> None:
    """The initrd gets a copy of /etc/passwd after all links are back."""
    (tmp_path / "key").write_text("secret")
    root = tmp_path / "root"
    tree.write(root, File("etc/passwd", data=b""))
    links = {"etc/passwd": Path("resolv.conf"), "run/stub": tmp_path / "key"}
    deb = debs.build(tmp_path / "agent.deb", {"etc/resolv.conf": "", **links})
    with pytest.raises(tree.UnusablePackage, match="replaces the file /etc/passwd"), tree.extra_packages([deb], root):
        tree.write(root, File("etc/resolv.conf", link="../run/stub"))


def test_a_package_cannot_add_a_pipe_or_device(tmp_path: Path) -> None:
    (tmp_path / "root").mkdir()
    deb = debs.build(tmp_path / "agent.deb", {"a.crt": None})
    with pytest.raises(tree.UnusablePackage, match="is a device or pipe"):
        tree.add_package(deb, tmp_path / "root")


def test_lvm_activates_only_listed_volume_groups(tmp_path: Path) -> None:
    [warning] = ExtraPackage(debs.build(tmp_path / "lvm2.deb", {})).warnings()
    assert warning.name == "lvm-activation"
    files = {file.path: file.data or b"" for file in image._own_files()}
    assert b"auto_activation_volume_list = []" in files["/etc/lvm/lvm.conf"]


def test_a_path_that_apt_ignores_is_refused(tmp_path: Path) -> None:
    debs.build(tmp_path / "agent_1:2.deb", {}, Package="agent")
    [(_, _, problem, _)] = errors(tmp_path, cluster('operatingSystem: {extraPackages: ["agent_1:2.deb"]}'))
    assert "with a colon" in problem


def test_a_missing_decompressor_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = debs.build(tmp_path / "agent.deb", {}).path
    file.write_bytes(file.read_bytes().replace(b".tar.gz ", b".tar.zst"))
    monkeypatch.setenv("PATH", str(tmp_path))
    [(_, _, _, remedy)] = errors(tmp_path, cluster("operatingSystem: {extraPackages: [agent.deb]}"))
    assert "apt install zstd" in remedy


def test_the_cluster_file_names_usable_files(tmp_path: Path) -> None:
    deb = debs.build(tmp_path / "agent.deb", {})
    loaded = load(tmp_path, cluster("operatingSystem: {extraPackages: [tree, agent.deb]}"))
    assert loaded.extra_packages == ("tree",)
    assert list(map(str, loaded.local_packages)) == [f"agent=1.0@sha256:{deb.sha256}"]
    debs.build(tmp_path / "arm.deb", {}, Architecture="arm64")
    (tmp_path / "cut.deb").write_bytes(deb.path.read_bytes()[:150])
    text = cluster("operatingSystem: {extraPackages: [agent.deb, agent.deb, arm.deb, cut.deb, no.deb]}")
    reasons = ["has the package agent too", "architecture arm64", "as a Debian package", "no such file"]
    for (_, _, problem, _), reason in zip(errors(tmp_path, text), reasons, strict=True):
        assert reason in problem
