"""A rehearsal finds the earlier state of a site in a real Git repository, or in a copy."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.site import earlier, lock_file
from nodebake.builder.site.context import Build
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from tests.support.builder.cluster_files import NOW, SMALL, load
from tests.support.sites import many_sites
from tests.support.sites.git import commit, git

pytestmark = pytest.mark.needs("git")
OBJECT = "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}"


def load_earlier(site: Build, name: str) -> Cluster:
    origin = earlier.find(site, name)
    assert origin
    return earlier.load(site, origin, site.host.build / "earlier")


@pytest.fixture
def site(tmp_path: Path) -> Build:
    """A site in a subdirectory of a repository without commits."""
    folder = tmp_path / "repository/fra1"
    folder.mkdir(parents=True)
    cluster = load(folder, SMALL)
    host = BuildHost(build=tmp_path / "build", progress=Lines(), choices=lock_file.beside(cluster.file))
    site = Build(cluster, host, tmp_path / "secrets", NOW)
    git(folder, "init", "..")
    return site


def test_the_default_is_the_commit_that_added_the_base_generation(site: Build) -> None:
    def add_generation(name: str) -> None:
        site.ownership.change_history(lambda history: history.extended({"topic": {name: ""}}), site.secrets)

    assert earlier.find(site, None) is None
    add_generation("first")
    assert earlier.find(site, None) is None
    first = commit(site.cluster.file.parent)
    add_generation("second")
    add_generation("third")
    third = commit(site.cluster.file.parent)
    assert earlier.find(site, None) == earlier.Origin(f"generation 1 (commit {first[:12]})", first)
    assert earlier.find(replace(site, since=2), None) is None, "no commit ends with this generation"
    site.ownership.change_history(lambda history: replace(history, since=3), site.secrets)
    commit(site.cluster.file.parent)
    assert earlier.find(site, None) == earlier.Origin(f"generation 3 (commit {third[:12]})", third)
    with pytest.raises(BakeError, match="no such generation"):
        earlier.find(replace(site, since=4), None)


def test_the_first_commit_of_a_shallow_clone_is_not_the_base_generation(site: Build, tmp_path: Path) -> None:
    site.ownership.change_history(lambda history: history.extended({"topic": {"first": ""}}), site.secrets)
    first = commit(site.cluster.file.parent)
    site.cluster.file.write_text(SMALL + "kubelet: {maxPods: 90}")
    commit(site.cluster.file.parent)
    git(tmp_path, "clone", "--depth=1", (tmp_path / "repository").as_uri(), "clone")
    clone = replace(site, cluster=replace(site.cluster, file=tmp_path / "clone/fra1/c.yaml"))
    assert earlier.find(clone, None) is None
    git(tmp_path / "clone", "fetch", "--unshallow")
    assert earlier.find(clone, None) == earlier.Origin(f"generation 1 (commit {first[:12]})", first)


@pytest.mark.parametrize("name", ["HEAD", "copy"])
def test_files_that_both_states_share_are_named(site: Build, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    folder = site.cluster.file.parent
    outside = folder.parent.with_name("outside.yaml")
    outside.write_text(OBJECT)
    (folder / "link.yaml").symlink_to(outside)
    site.cluster = load(folder, SMALL + "extraObjects: [link.yaml]")
    commit(folder)
    copy = shutil.copytree(folder, folder.with_name("copy"), symlinks=True)
    load_earlier(site, str(folder))
    assert not capsys.readouterr().err
    load_earlier(site, str(copy) if name == "copy" else name)
    assert "outside.yaml, so both states use the current file" in capsys.readouterr().err


def test_the_site_supplies_only_the_paths_that_a_commit_lacks(site: Build, capsys: pytest.CaptureFixture[str]) -> None:
    folder = site.cluster.file.parent
    (folder.parent / "shared").mkdir()
    for name in ("../shared/old.yaml", "ignored.yaml", "../../outside.yaml"):
        (folder / name).write_text(OBJECT)
    (folder / ".gitignore").write_text("ignored.yaml\n")
    (folder / "link").symlink_to("../shared")
    site.cluster = load(folder, SMALL + "extraObjects: [../shared, ignored.yaml, ../../outside.yaml]")
    commit(site.cluster.file.parent)
    for name in ("old.yaml", "new.yaml"):
        (folder.parent / "shared" / name).write_text("changed")
    cluster = load_earlier(site, "HEAD")
    assert [(file.path.name, file.path.read_text()) for file in cluster.extra_objects] == [
        (name, OBJECT) for name in ("old.yaml", "ignored.yaml", "outside.yaml")
    ]
    assert cluster.file.with_name("link").readlink() == Path("../shared")
    assert capsys.readouterr().err.count("both states use the current file") == 2


def test_a_copy_needs_no_git_and_its_errors_name_the_earlier_state(site: Build, tmp_path: Path) -> None:
    copy = shutil.copytree(site.cluster.file.parent, tmp_path / "copy")
    assert load_earlier(site, str(copy)).file == copy / "c.yaml"
    (copy / "c.yaml").write_text(SMALL + "images: [deleted.tar]")
    with pytest.raises(BakeError, match=r"(?s)deleted\.tar.*cannot build the earlier state.*from=\."):
        load_earlier(site, str(copy))


def test_the_repositorys_configuration_runs_no_command(site: Build, tmp_path: Path) -> None:
    site.cluster.file.with_name(".gitattributes").write_text("* filter=trap\n")
    commit(site.cluster.file.parent)
    blob = git(site.cluster.file.parent, "rev-parse", "HEAD:./c.yaml")
    trap = f"touch {tmp_path}/trapped; false"
    for key in ("core.fsmonitor", "core.sshCommand", "filter.trap.smudge", "filter.trap.clean"):
        git(site.cluster.file.parent, "config", key, trap)
    assert load_earlier(site, "HEAD").name == "small"
    with pytest.raises(BakeError, match="neither a directory"):
        earlier.find(site, ":./c.yaml")  # reads the index
    shutil.rmtree(site.host.build)
    for key, value in (("url", "ssh://localhost/site"), ("promisor", "true")):
        git(site.cluster.file.parent, "config", f"remote.origin.{key}", value)
    (tmp_path / "repository/.git/objects" / blob[:2] / blob[2:]).unlink()  # git would fetch it
    with pytest.raises(BakeError, match="cannot read the commit"):
        load_earlier(site, "HEAD")
    assert not (tmp_path / "trapped").exists()


@pytest.mark.parametrize("name", ["..", "link"])
def test_a_forged_commit_writes_nothing_outside_its_directory(site: Build, name: str) -> None:
    target = git(site.cluster.file.parent, "hash-object", "-w", "--stdin", stdin=str(site.host.build))
    inner = git(site.cluster.file.parent, "mktree", stdin=f"100644 blob {target}\tescaped\n")
    tree = git(site.cluster.file.parent, "mktree", stdin=f"120000 blob {target}\tlink\n040000 tree {inner}\t{name}\n")
    with pytest.raises(BakeError, match="cannot read the commit"):
        load_earlier(site, git(site.cluster.file.parent, "commit-tree", tree, "-m", "Forged"))
    assert not (site.host.build / "escaped").exists()


def test_an_error_in_a_commit_names_the_revision_and_the_line(site: Build) -> None:
    site.cluster.file.write_text("typo: 1\n" + SMALL)
    revision = commit(site.cluster.file.parent)[:12]
    with pytest.raises(BakeError, match=f"^{revision}:fra1/c.yaml:1:") as raised:
        load_earlier(site, "HEAD")
    assert str(site.host.build) not in str(raised.value)


@pytest.mark.parametrize("name", [None, "HEAD"])
def test_a_repository_that_git_refuses_is_an_error(site: Build, name: str | None, tmp_path: Path) -> None:
    site.ownership.change_history(lambda history: history.extended({"topic": {"first": ""}}), site.secrets)
    git(site.cluster.file.parent, "config", "core.repositoryFormatVersion", "99")
    with pytest.raises(BakeError, match=r"cannot read the Git repository: .*99"):
        earlier.find(site, name)
    shutil.rmtree(tmp_path / "repository/.git")
    assert earlier.find(site, None) is None


def test_the_earlier_state_has_its_own_base_and_lock_file(site: Build) -> None:
    root = site.cluster.file.parent.parent
    base = "extraObjects: [ignored.yaml]\nkubelet: {maxPods: 50}"
    [file] = many_sites.write(root, base, ams1="")
    (root / "sites.lock").write_text('{"tags": {"app": "earlier"}}')
    commit(root)
    (root / "ignored.yaml").write_text(OBJECT)
    (root / "sites.lock").write_text("{}")
    many_sites.write(root, base.replace("50", "60"))
    site.cluster = validation.load(file, now=NOW)
    cluster = load_earlier(site, "HEAD")
    assert cluster.max_pods == 50 and lock_file.of(cluster).get("tags", "app") == "earlier"
    assert [entry.path for entry in cluster.extra_objects] == [root / "ignored.yaml"]


@pytest.mark.parametrize("name", ["HEAD", "copy"])
def test_the_earlier_state_may_acknowledge_a_warning_that_is_gone(site: Build, name: str) -> None:
    folder = site.cluster.file.parent
    site.cluster.file.write_text(SMALL + "acknowledgedWarnings: [no-kube-proxy]")
    commit(folder)
    copy = shutil.copytree(folder, folder.with_name("copy"))
    assert load_earlier(site, str(copy) if name == "copy" else name).acknowledged_warnings == ("no-kube-proxy",)
