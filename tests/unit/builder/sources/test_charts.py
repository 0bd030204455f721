"""Charts and tagged images are downloaded once, and then follow the lock file. A folder mirrors their servers."""

import hashlib
import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.site.context import Build
from nodebake.builder.sources import charts, images
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.util.errors import BakeError
from tests.support.applications.charts import publish_image, upload
from tests.support.builder.build_host import FILE, Host
from tests.support.dependencies.sources import plant

IN_REPO = "{name: a, chart: app, repo: 'https://charts.example/stable/', version: 1.0.0+b}"
IN_REGISTRY = "{name: a, chart: 'oci://r.example/team/app', version: 1.0.0+b}"
HOSTS = "downloads: {hosts: [{host: r.example}]}"


def create_build(folder: Path, entry: str) -> Build:
    host = Host(folder)
    (folder / "mirror").mkdir(exist_ok=True)
    build = host.create_build(host.file("ha.yaml", f"{FILE}helmCharts: [{entry}]\n{HOSTS}\n"))
    return replace(build, host=replace(build.host, mirror=str(folder / "mirror")))


def obtain(folder: Path, entry: str) -> bytes:
    build = create_build(folder, entry)
    return charts.obtain(build.cluster.helm_charts[0], build.host).read_bytes()


def publish_chart(folder: Path, content: bytes) -> None:
    digest = hashlib.sha256(content).hexdigest()
    repo = folder / "mirror/charts.example/stable"
    repo.mkdir(parents=True, exist_ok=True)
    (repo / f"{digest}.tgz").write_bytes(content)
    entries = f"[{{version: 1.10, urls: []}}, {{version: v1.0.0+b, digest: {digest}, urls: [{digest}.tgz]}}]"
    (repo / "index.yaml").write_text(f"entries: {{app: {entries}}}")
    repository = folder / "mirror/r.example/v2/team/app"
    layer = upload(repository / "blobs", content, "application/vnd.cncf.helm.chart.content.v1.tar+gzip")
    (repository / "manifests").mkdir(exist_ok=True)
    (repository / "manifests/1.0.0_b").write_text(json.dumps({"layers": [layer]}))


@pytest.mark.parametrize("entry", [IN_REPO, IN_REGISTRY])
def test_a_chart_that_is_published_again_does_not_replace_the_locked_one(entry: str, tmp_path: Path) -> None:
    publish_chart(tmp_path, b"first")
    assert obtain(tmp_path, entry) == b"first"
    publish_chart(tmp_path, b"second")
    assert obtain(tmp_path, entry) == b"first"
    shutil.rmtree(tmp_path / "build")
    with pytest.raises(BakeError, match="contradicts the chart's repository"):
        obtain(tmp_path, entry)
    (tmp_path / "ha.lock").unlink()
    assert obtain(tmp_path, entry) == b"second"


def test_a_writer_of_the_cache_cannot_vouch_for_a_chart(tmp_path: Path) -> None:
    publish_chart(tmp_path, b"first")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path / "attacker"))
        attacker = create_build(tmp_path, IN_REPO)
        LockEntry(attacker.host, "charts", attacker.cluster.helm_charts[0].source).replace(plant(attacker.host))
        assert b"foreign" in obtain(tmp_path, IN_REPO)
    with pytest.raises(BakeError, match="contradicts the chart's repository"):
        obtain(tmp_path, IN_REPO)


def test_an_unknown_version_is_reported_at_its_entry_and_locks_nothing(tmp_path: Path) -> None:
    publish_chart(tmp_path, b"first")
    with pytest.raises(BakeError, match=r"(?s)ha.yaml:7:14: .* does not have it.*such as 1.10, 1.0.0\+b"):
        obtain(tmp_path, IN_REPO.replace("1.0.0+b", "2.0.0"))
    assert not (tmp_path / "ha.lock").exists()


@pytest.mark.parametrize("entry", [IN_REPO, IN_REGISTRY])
def test_a_wrong_address_is_reported_at_its_entry(entry: str, tmp_path: Path) -> None:
    with pytest.raises(BakeError, match=r"(?s)ha.yaml:7:14: .*\.example.* -> check"):
        obtain(tmp_path, entry)


def test_an_unknown_image_is_reported_at_its_entry(tmp_path: Path) -> None:
    host = Host(tmp_path)
    build = host.create_build(host.file("ha.yaml", f"{FILE}images:\n- r.example/a:1\n- r.example/b:1\n"))
    with pytest.raises(BakeError, match=r"ha.yaml:9:3: .*r.example/b:1"):
        images._listed_reference("r.example/b:1", "amd64", build.cluster, replace(build.host, mirror=str(tmp_path)))


def test_a_path_in_the_lock_file_moves_no_file(tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("the operator's file")
    build = create_build(tmp_path, IN_REPO)
    [chart] = build.cluster.helm_charts
    build.host.choices.remember("charts", chart.source, str(victim))
    with pytest.raises(BakeError):
        charts.obtain(chart, build.host)
    assert victim.exists()


def test_an_image_is_not_taken_for_a_chart(tmp_path: Path) -> None:
    publish_image(tmp_path / "mirror", "r.example/team/app:1.0.0_b")
    with pytest.raises(BakeError, match="it is not a Helm chart"):
        obtain(tmp_path, IN_REGISTRY)


def test_a_tag_that_moves_does_not_replace_the_locked_image(tmp_path: Path) -> None:
    build = create_build(tmp_path, "")
    name = "r.example/team/app:1"

    def pulled_digest() -> str:
        shutil.rmtree(tmp_path / "build", ignore_errors=True)
        image = images._operators_reference(name, "amd64", build.host)
        assert image and image.reference == name
        return image.origin.version

    first = publish_image(tmp_path / "mirror", name, b"first")
    assert pulled_digest() == first
    second = publish_image(tmp_path / "mirror", name, b"second")
    assert pulled_digest() == first
    assert build.host.choices.section("tags") == {name: first}
    (tmp_path / "ha.lock").unlink()
    assert pulled_digest() == second


@pytest.mark.parametrize("entry", [IN_REPO, IN_REGISTRY])
def test_the_lock_file_cannot_replace_a_chart(entry: str, tmp_path: Path) -> None:
    publish_chart(tmp_path, b"first")
    obtain(tmp_path, entry)
    build = create_build(tmp_path, entry)
    [chart] = build.cluster.helm_charts
    build.host.choices.remember("charts", chart.source, plant(build.host))
    with pytest.raises(BakeError, match="contradicts the chart's repository"):
        obtain(tmp_path, entry)


def test_the_lock_file_cannot_name_an_image_of_another_repository(tmp_path: Path) -> None:
    build = create_build(tmp_path, "")
    publish_image(tmp_path / "mirror", "r.example/team/app:1", b"first")
    foreign = publish_image(tmp_path / "mirror", "r.example/other/app:1", b"foreign")
    images._operators_reference("r.example/other/app:1", "amd64", build.host)
    build.host.choices.remember("tags", "r.example/team/app:1", foreign)
    with pytest.raises(BakeError, match="this repository does not serve"):
        images._operators_reference("r.example/team/app:1", "amd64", build.host)


def publish_link(folder: Path, url: str, digest: str = "") -> None:
    """Publish a chart whose entry in the index has this URL. MANIFEST stands for the digest of its manifest."""
    publish_chart(folder, b"first")
    manifests = folder / "mirror/r.example/v2/team/app/manifests"
    manifest = upload(manifests, (manifests / "1.0.0_b").read_bytes(), "")
    index = json.dumps({"entries": {"app": [{"version": "1.0.0+b", "urls": [url], "digest": digest}]}})
    (folder / "mirror/charts.example/stable/index.yaml").write_text(index.replace("MANIFEST", str(manifest["digest"])))


@pytest.mark.parametrize(("ending", "digest"), [("", ""), (":1.0.0+b", "MANIFEST"), (":moved@MANIFEST", "")])
def test_an_index_may_refer_to_a_registry(tmp_path: Path, ending: str, digest: str) -> None:
    publish_link(tmp_path, f"oci://r.example/team/app{ending}", digest)
    assert obtain(tmp_path, IN_REPO) == b"first"
    shutil.rmtree(tmp_path / "mirror")
    assert obtain(tmp_path, IN_REPO) == b"first"


@pytest.mark.parametrize("url", ["oci://r.example/team/app", "oci://r.example/../a:1", "oci://app:1", "file:///a"])
def test_a_wrong_digest_or_url_in_an_index_locks_nothing(tmp_path: Path, url: str) -> None:
    publish_link(tmp_path, url, "0" * 64)
    with pytest.raises(BakeError, match=r"(?s)ha.yaml:7:14: .*remove repo"):
        obtain(tmp_path, IN_REPO)
    assert not (tmp_path / "ha.lock").exists()


@pytest.mark.parametrize("url", ["oci://s.example/a:1", "http://127.0.0.1:1/a.tgz", "https://r.example@s.example/a"])
def test_an_index_cannot_choose_another_host(tmp_path: Path, url: str) -> None:
    publish_link(tmp_path, url)
    with pytest.raises(BakeError, match=r"ha.yaml:7:14: cannot contact"):
        obtain(tmp_path, IN_REPO)
