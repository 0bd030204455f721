"""Follow lists, directories of archives and image layouts from the cluster file to the images of a payload."""

import json
import lzma

import pytest

from nodebake.builder.checks.objects import named_images
from nodebake.builder.commands.validate import run_checks
from nodebake.builder.model.files import NamedImage
from nodebake.builder.site import inputs
from nodebake.builder.sources import archive_images
from nodebake.builder.sources.http import known_hosts
from nodebake.builder.tasks.steps import sources
from nodebake.builder.util.errors import BakeError, single_errors
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import cluster, load
from tests.support.images.image_archives import directory_of, docker, merged, oci, tar_of
from tests.support.images.images_step import obtain, without_own_images  # noqa: F401 # a fixture

pytestmark = pytest.mark.slow

APP = "registry.example/team/app:1"
DB = "registry.example/team/db:1"
LIST = f"# release 1\r\n{APP}\r\n\r\n{DB}\r\n"
CHART = "helmCharts: [{name: a, chart: 'oci://r.example/a', version: 1.0.0}]"


@pytest.fixture
def site(tmp_path):
    def create(entries, more=""):
        host = Host(tmp_path)
        build = host.create_build(host.file("ha.yaml", f"{FILE}images: [{entries}]\n{more}"))
        build.host.mirror = str(tmp_path)  # which has no image
        return build

    return create


def names(build):
    return [image.reference for image in obtain(build, "amd64")]


def warnings(build):
    entries = (*build.cluster.warnings, *build.host.progress.warning_log.entries)
    return [warning.text for warning in entries if warning.kind == "omitted-images"]


@pytest.mark.parametrize(
    "content",
    [
        LIST.encode(),
        LIST.encode("utf-8-sig"),
        LIST.encode("utf-16"),
        f"  {APP}  # the application\ndocker://{DB}\n{APP}".encode(),
    ],
)
def test_a_list_gives_the_same_cluster_as_its_references(site, tmp_path, content):
    (tmp_path / "images.txt").write_bytes(content)
    assert site("images.txt").cluster == site(f"{APP}, {DB}").cluster


def test_the_options_of_a_list_apply_to_each_image(site, tmp_path):
    (tmp_path / "images").write_text(LIST)
    assert site("{image: images, public: true}").cluster.public_images == (APP, DB)
    assert site(f"images, {DB}").cluster.images == (APP, DB)
    with pytest.raises(BakeError, match=r"twice, with different options. The first is at .*images:4"):
        site(f"{{image: images, public: true}}, {DB}")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f"{APP}\nnginx\n", "images.txt:2: 'nginx' has no tag"),
        (f"{APP}\n- {DB}\n", "images.txt:2: the line is not the name of one image"),
        (f"{APP}\nr.example/App:1\n", "images.txt:2: .* is not a valid image name"),
        (f"{APP}\u200b\n", "images.txt:1:28: .*ZERO WIDTH SPACE"),
        ("Release notes\nRead them first\n", "images.txt:1: the line is not"),
        ("", "images.txt: the list names no image"),
        ("a\0:\0001\0", "images.txt:1:2: .*NULL"),
        ("# none\n", "images.txt: the list names no image"),
    ],
)
def test_a_wrong_list_gets_one_error_with_its_line(site, tmp_path, text, message):
    (tmp_path / "images.txt").write_text(text)
    with pytest.raises(BakeError, match=message) as caught:
        site("images.txt")
    assert len(single_errors(caught.value)) == 1


def test_a_failed_pull_is_reported_at_the_line_of_the_list(site, tmp_path):
    (tmp_path / "images.txt").write_text(LIST)
    with pytest.raises(BakeError, match=r"images\.txt:2: .*team/app"):
        names(site("images.txt"))


def test_a_suppliers_list_allows_no_host_for_charts(site, tmp_path):
    (tmp_path / "images.txt").write_text(LIST)
    assert known_hosts.named_in(site("images.txt").cluster) == set()
    assert known_hosts.named_in(site(f"images.txt, {APP}").cluster) == {"registry.example"}


def test_a_suppliers_list_cannot_link_to_a_secret(site, tmp_path):
    (tmp_path / "password").write_text("hunter2")
    (tmp_path / "vendor").mkdir()
    (tmp_path / "vendor/images.txt").symlink_to("../password")
    with pytest.raises(BakeError, match="is a link") as caught:
        site("vendor/images.txt")
    assert "hunter2" not in str(caught.value)


@pytest.fixture
def delivery(tmp_path):
    folder = directory_of(tmp_path / "delivery", {"README.md": b"Read me", "._a.tar": b"from macOS"})
    tar_of(folder / "a.tar", docker(["r.example/a:1"]))
    (folder / "b").write_bytes(lzma.compress(tar_of(folder / "b", oci("r.example/b:1")).read_bytes()))
    directory_of(folder / "more/c", oci("r.example/c:1"))
    return folder


def test_a_directory_gives_its_archives_and_names_its_other_files(site, delivery):
    build = site("delivery")
    assert names(build) == ["r.example/a:1", "r.example/b:1", "r.example/c:1"]
    [warning] = warnings(build)
    assert "ha.yaml:7:10: these files in delivery are not image archives, and are left out: README.md." in warning


def test_an_archive_in_a_directory_may_have_an_entry_of_its_own(site, delivery):
    tar_of(delivery / "a.tar", oci("latest"))
    with pytest.raises(BakeError, match=r"(?s)ha.yaml:7:10: .*a.tar: .*only the tag or ID 'latest'.*name:"):
        names(site("delivery"))
    assert APP in names(site(f"delivery, {{image: delivery/a.tar, name: '{APP}'}}"))


def test_a_clash_names_both_archives(site, delivery):
    tar_of(delivery / "old.tar", oci("r.example/a:1"))
    with pytest.raises(BakeError, match=r"r.example/a:1: one from .*/a.tar, and one from .*/old.tar"):
        names(site("delivery"))


def test_a_name_does_not_turn_archives_into_plain_files(site, delivery):
    tar_of(delivery / "a.tar", oci(APP))
    with pytest.raises(BakeError, match=r"(?s)a.tar is an image archive.*remove name"):
        site(f"{{image: delivery, name: '{APP}'}}")
    tar_of(delivery / "a.tar", {"weights.bin": b""})
    assert names(site(f"{{image: delivery, name: '{APP}'}}")) == [APP]


@pytest.mark.parametrize(("written", "entry"), [(APP, "layout"), ("1", f"{{image: layout, name: '{APP}'}}")])
def test_a_layout_gives_the_same_image_as_an_archive(site, tmp_path, written, entry):
    directory_of(tmp_path / "layout", oci(written))
    tar_of(tmp_path / "app.tar", oci(APP))
    assert obtain(site(entry), "amd64") == obtain(site("app.tar"), "amd64")


def test_a_changed_layout_or_name_is_noticed(site, tmp_path):
    def state(entry):
        build = site(entry)
        digest = archive_images.digest_of(tmp_path / "layout", build.cluster, build.host.cache)
        return digest, sources.Images(build).inputs("amd64"), names(build)

    directory_of(tmp_path / "layout", oci(APP))
    first = state("layout")
    directory_of(tmp_path / "layout", oci(DB))
    second = state("layout")
    third = state("{image: layout, name: 'r.example/other:1'}")
    assert all(old != new for old, new in (*zip(first, second, strict=True), *zip(second, third, strict=True)))


def test_the_line_of_an_entry_changes_no_artifact(site):
    first = site(APP)
    moved = site(f"\n  {APP}")
    assert repr(inputs.portable_cluster(first)) == repr(inputs.portable_cluster(moved))
    assert first.cluster.control_plane_view.image_origins == ()


def test_each_build_warns_of_what_an_archive_leaves_out(site, tmp_path):
    tar_of(tmp_path / "all.tar", merged(oci(APP), oci(DB, "s390x")))
    for _ in range(2):  # the second time from the cache
        build = site("all.tar")
        assert names(build) == [APP]
        [warning] = warnings(build)
        assert f"{DB} is for s390x" in warning


def test_a_missing_image_names_podmans_near_miss(site, tmp_path):
    def check(entry):
        build = site(entry, "extraObjects: [pod.json]")
        return named_images.check(build.cluster, obtain(build, "amd64"))

    tar_of(tmp_path / "app.tar", docker(["localhost/app:1"]))
    metadata = {"name": "a", "namespace": "default"}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [{"image": "app:1"}]}}
    (tmp_path / "pod.json").write_text(json.dumps(pod))
    with pytest.raises(BakeError, match=r'has localhost/app:1 \(Podman adds.*name: "docker.io/library/app:1"'):
        check("app.tar")
    assert check("{image: app.tar, name: 'docker.io/library/app:1'}") == []


@pytest.mark.parametrize(
    ("members", "message"),
    [
        (oci("localhost/app:1"), r"(?s)would lack the image docker.io/library/app:1.*Podman adds localhost/"),
        (merged(oci(DB), oci("app:1", "s390x")), "would lack the image docker.io/library/app:1.* is for s390x"),
        (oci(APP), f"(?s)cannot pull docker.io/library/app:1.*images has {APP}"),
    ],
)
def test_a_charts_image_is_compared_with_the_archives(site, tmp_path, monkeypatch, members, message):
    tar_of(tmp_path / "app.tar", members)
    image = NamedImage("docker.io/library/app:1", "Pod a", False)
    monkeypatch.setattr(sources, "images_of_charts", lambda _: {"default/a": [image]})
    with pytest.raises(BakeError, match=message):
        names(site("app.tar", CHART))


def test_validate_opens_each_archive_and_says_what_it_leaves_out(site, tmp_path):
    (tmp_path / "not-an-archive.tar").write_text("<html>Please log in</html>\n")
    tar_of(tmp_path / "arm.tar", docker([APP], "arm64"))
    tar_of(tmp_path / "all.tar", merged(oci(APP), oci(DB, "s390x")))
    result = run_checks(site("not-an-archive.tar, arm.tar, all.tar"))
    page, foreign = map(str, result.errors)
    assert "ha.yaml:7:10: " in page and "it is an HTML page" in page and "is for arm64" in foreign
    result = run_checks(site("all.tar"))
    assert not result.errors and "[omitted-images:all.tar]" in result.text
    assert "Only a build checks: that registries have the images" in result.text
    assert not (tmp_path / "build").exists()


@pytest.mark.parametrize("name", ["a.tar.001", "a.tar.aa", "a.tar.part-ab"])
def test_a_part_of_a_split_archive_has_its_own_remedy(tmp_path, name):
    (tmp_path / name).write_bytes(bytes(range(256)) * 8)
    with pytest.raises(BakeError, match="join all parts"):
        archive_images.read(tmp_path / name, load(tmp_path, cluster(f"images: [./{name}]")))
