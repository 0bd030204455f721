"""A clone and the site key build the next update, because the secret store keeps the files that git ignores."""

import os
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.commands import main, reveal
from nodebake.builder.credentials import passphrases, site_key, store, store_key
from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.formats import helm
from nodebake.builder.render import operator_objects
from nodebake.builder.site import earlier, last_build, secret_files, stored_files
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates import rotation
from tests.conftest import copy_project
from tests.support.applications.charts import package
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.builder.doit_runs import BuildHost, add_cluster

COMMIT = "git add --all; git commit --quiet --allow-empty --message=build"
BUCKET = "kubernetes: {etcd: {backupTarget: {url: 'https://s3.example/b', username: a, passwordFile: secrets/s3}}}\n"
CHART = "helmCharts: [{name: db, chart: db.tgz, valuesFile: secrets/values.yaml}]\n"
MACHINE = 'operatingSystem: {files: [{path: /etc/cifs, source: secrets/cifs, permissions: "0600"}]}\n'
DOWNLOADS = "downloads: {hosts: [{host: h.example, username: a, passwordFile: secrets/robot}]}\n"
REGISTRY = "registries: [{host: r.example, username: a, passwordFile: ../registry, machinesPull: all}]\n"
OBJECTS = "extraObjects: [apps]\n"
IN_NAMESPACE = "{path: apps, namespace: kube-system}"
LOGIN = "apps/login.secret.yaml"


def secret(password: str, name: str = "login") -> str:
    return f"{{apiVersion: v1, kind: Secret, metadata: {{name: {name}}}, stringData: {{password: {password}}}}}\n"


@dataclass
class Site:
    root: Path

    def shell(self, script: str) -> str:
        environment = {"PATH": os.environ["PATH"], "EMAIL": "test@example.invalid"}
        environment |= {"GIT_AUTHOR_NAME": "Test", "GIT_COMMITTER_NAME": "Test"}
        return subprocess.check_output(["sh", "-ec", script], cwd=self.root, env=environment, text=True)

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(exist_ok=True)
        (self.root / name).write_text(text)

    def edit(self, old: str, new: str) -> None:
        self.write("ha.yaml", (self.root / "ha.yaml").read_text().replace(old, new))

    def open(self, accept: str = "") -> Build:
        return Host(self.root).create_build(self.root / "ha.yaml", accept=accept)

    def build(self, accept: str = "") -> Build:
        """Record a generation, and commit."""
        build = Host(self.root).record(self.root / "ha.yaml", accept=accept)
        self.shell(COMMIT)
        return build

    def error(self) -> str:
        with pytest.raises(BakeError) as caught:
            self.build()
        return str(caught.value)

    def accept(self) -> Build:
        """Build with the argument that the error prints."""
        [argument] = shlex.split(re.findall("build with `(.*?)`", self.error())[0])
        return self.build(argument.removeprefix("accept="))

    def clone(self, host: str = "other") -> Site:
        self.shell(f"git clone --quiet . ../../{host}/site")
        return Site(self.root.parent.parent / host / "site")

    def pull(self, other: Site) -> None:
        self.shell(f"git pull --quiet {other.root}")


def passwords(build: Build) -> list[str]:
    objects = [manifest.content for manifest in operator_objects.read(build.cluster.extra_objects)[0]]
    return [item["stringData"]["password"] for item in objects if item["kind"] == "Secret"]


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    """A committed site with a secret file of each kind."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    site = Site(tmp_path / "first/site")
    site.root.mkdir(parents=True)
    site.write("ha.yaml", FILE + BUCKET + CHART + MACHINE + DOWNLOADS + REGISTRY + OBJECTS)
    site.edit("interface: eno1", "interface: eno1, gateway: 192.168.10.1, nameservers: [192.168.10.2]")
    site.write(".gitignore", "/build/\n/secrets/\n*.secret.yaml\n")
    for name in ("secrets/s3", "secrets/cifs", "secrets/robot", "../registry"):
        site.write(name, f"hunter-{Path(name).name}\n")
    site.write("secrets/values.yaml", "unusualKey: hunter-values\n")
    site.write(LOGIN, secret("hunter-1"))
    site.write("apps/names.yaml", "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}\n")
    package(site.root / "db.tgz")
    site.shell("git init --quiet")
    site.build()
    return site


def test_a_clone_builds_the_same_generation_and_gets_no_plain_secret(site: Site) -> None:
    clone = site.clone()

    build = clone.build()

    cluster = build.cluster
    assert build.ownership.history().newest.number == 1 and not clone.shell("git diff origin/HEAD")
    assert cluster.backup_target and credentials(cluster.backup_target) == ("a", "hunter-s3")
    assert credentials(cluster.registries[0]) == ("a", "hunter-registry")
    assert credentials(cluster.download_hosts[0]) == ("a", "hunter-robot")
    assert helm.values(cluster.helm_charts[0]) == "unusualKey: hunter-values\n"
    assert cluster.nodes[0].system and cluster.nodes[0].system.files[0].data == b"hunter-cifs\n"
    assert passwords(build) == ["hunter-1"] and secret_files.warnings(build) == []
    assert not clone.shell("grep -rl hunter .. || true")


@pytest.mark.parametrize("entry", ["secrets", "secrets/login.yaml"])
def test_a_clone_needs_neither_the_directory_nor_the_file(site: Site, entry: str) -> None:
    site.write("secrets/login.yaml", secret("hunter-2", "other"))
    site.shell("mv secrets/values.yaml secrets/values")
    site.edit("values.yaml", "values")
    site.edit("[apps]", f"[apps, {entry}]")
    site.build()
    assert passwords(site.clone().build()) == ["hunter-1", "hunter-2"]


def test_a_missing_manifest_is_removed_only_on_purpose(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    clone = site.clone()
    assert passwords(clone.build()) == ["hunter-1"]
    assert f"build with accept=file:{LOGIN}" in capsys.readouterr().err
    assert passwords(clone.build(f"file:{LOGIN}")) == passwords(clone.build()) == []

    site.pull(clone)
    assert "an earlier build has removed this content" in site.error()
    assert passwords(site.accept()) == passwords(site.build()) == ["hunter-1"]


@pytest.mark.parametrize("entry", ["[]", "[moved]", f"[{IN_NAMESPACE}]"])
def test_a_changed_entry_does_not_lose_a_stored_manifest(site: Site, entry: str) -> None:
    clone = site.clone()
    clone.shell("cp -r apps moved")
    clone.edit("[apps]", entry)
    assert f"cannot drop {LOGIN}" in clone.error()
    assert passwords(clone.accept()) == []


@pytest.mark.parametrize(
    ("before", "after"), [("[apps]", f"[apps, {IN_NAMESPACE}]"), (f"[apps/names.yaml, {LOGIN}]", f"[{IN_NAMESPACE}]")]
)
def test_another_namespace_does_not_get_a_directory_without_its_stored_manifest(
    site: Site, before: str, after: str
) -> None:
    site.edit("[apps]", before)
    site.build()
    clone = site.clone()
    clone.edit(before, after)
    assert f"cannot drop {LOGIN}" in clone.error()
    assert passwords(clone.accept()) == passwords(clone.build()) == []


def test_a_directory_with_only_ignored_manifests_needs_the_store(site: Site) -> None:
    site.write("private/.gitignore", "*\n!.gitignore\n")
    site.shell(f"mv {LOGIN} private")
    site.write("ha.yaml", FILE + "extraObjects: [private]\n")
    site.build("helmCharts")
    [key] = site_key.directory().glob("*.key")
    key.unlink()
    assert f"{key}: cannot decrypt the secret store: its key is missing" in site.clone().error()


def test_a_directory_moves_with_its_files(site: Site) -> None:
    site.shell("mv apps moved")
    site.edit("[apps]", "[moved]")
    site.build()
    assert passwords(site.clone().build()) == ["hunter-1"]


def test_the_copy_of_a_renamed_manifest_does_not_replace_its_new_content(site: Site) -> None:
    site.shell(f"rm {LOGIN}")
    site.write("apps/database.secret.yaml", secret("hunter-2"))
    assert "database.secret.yaml" in site.error() and "hunter" not in site.error()
    assert passwords(site.accept()) == passwords(site.clone().build()) == ["hunter-2"]


def test_a_setting_that_is_removed_takes_its_file_out_of_the_store(site: Site) -> None:
    clone = site.clone()
    clone.edit(REGISTRY, "")
    clone.build()
    clone.write("ha.yaml", (site.root / "ha.yaml").read_text())
    assert "cannot read ../registry: there is no such file" in clone.error()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("../registry", "secrets/s3"),
        ("r.example", "evil.example"),
        ("s3.example", "evil.example"),
        ("name: db", "name: other"),
        ("secrets/values.yaml", LOGIN),
        ("secrets/cifs", "secrets/s3"),
        ("/etc/cifs", "/etc/motd"),
        (', permissions: "0600"', ""),
        ("[apps]", "[apps, secrets/values.yaml]"),
    ],
)
def test_a_stored_file_serves_only_its_own_setting(site: Site, old: str, new: str) -> None:
    clone = site.clone()
    clone.edit(old, new)
    assert "the secret store has this file only for" in clone.error()


@pytest.mark.parametrize(("old", "new"), [("secrets/robot", "secrets/s3"), ("h.example", "evil.example")])
def test_another_download_host_gets_no_stored_password(site: Site, old: str, new: str) -> None:
    clone = site.clone()
    clone.edit(old, new)
    with pytest.raises(BakeError, match="No such file"):
        credentials(clone.open().cluster.download_hosts[0])


def test_a_mistyped_download_host_does_not_lose_its_password(site: Site) -> None:
    clone = site.clone()
    clone.edit("h.example", "typo.example")
    clone.build()
    clone.edit("typo.example", "h.example")
    assert credentials(clone.build().cluster.download_hosts[0]) == ("a", "hunter-robot")

    clone.build("file:secrets/robot")
    with pytest.raises(BakeError, match="No such file"):
        credentials(clone.open().cluster.download_hosts[0])


@pytest.mark.parametrize(("local", "reason"), [("hunter-1", "has replaced this content"), ("edited", "has not seen")])
def test_a_stale_file_does_not_replace_a_newer_value(site: Site, local: str, reason: str) -> None:
    clone = site.clone()
    clone.write(LOGIN, secret("hunter-2"))
    clone.build()
    site.pull(clone)
    site.write(LOGIN, secret(local))
    assert reason in site.error() and reason in site.error() and "hunter" not in site.error()

    site.shell(f"mv {LOGIN} ../aside")
    assert passwords(site.build()) == ["hunter-2"]


def test_an_old_file_in_a_new_clone_is_used_only_on_purpose(site: Site) -> None:
    site.write(LOGIN, secret("hunter-2"))
    site.build()
    clone = site.clone()
    clone.write(LOGIN, secret("hunter-1"))
    clone.accept()
    assert passwords(clone.clone("third").build()) == ["hunter-1"]


def test_a_colleagues_own_file_does_not_replace_the_first_stored_one(site: Site) -> None:
    (site.root / "ha.yaml.secrets/.site-files.json").unlink()  # as on a host that has only built with 0.5
    site.write(LOGIN, secret("own"))
    assert "has not seen" in site.error()


def test_new_keys_keep_the_stored_files(site: Site) -> None:
    build = site.open()
    owners = [node.name for node in build.cluster.nodes]
    secrets = store.rekey(build.store_dir, build.cluster, owners, now=NOW, kinds=rotation.KINDS, key=build.key)
    assert LOGIN.encode() in secrets.site_files


def test_a_reverted_store_is_refused(site: Site) -> None:
    site.write(LOGIN, secret("hunter-2"))
    site.build()
    clone = site.clone()
    clone.shell("git checkout HEAD~ -- ha.yaml.secrets")
    assert "it is older than" in clone.error()


def test_an_edit_that_has_failed_the_checks_can_be_undone(site: Site) -> None:
    site.write(LOGIN, secret("mistake"))
    prepare_build(site.open())
    site.write(LOGIN, secret("hunter-1"))
    site.build()


def test_reveal_restores_a_file_for_editing(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    clone = site.clone()
    monkeypatch.chdir(clone.root)
    reveal.reveal(clone.open(), "secrets/s3")
    file = clone.root / "secrets/s3"
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("hunter-s3\n", 0o600)
    file.write_text("new\n")
    with pytest.raises(BakeError, match="it exists"):
        reveal.reveal(clone.open(), "secrets/s3")
    clone.build()
    target = clone.clone("third").open().cluster.backup_target
    assert target and credentials(target) == ("a", "new")


def test_reveal_writes_no_secret_that_the_next_commit_would_publish(site: Site) -> None:
    clone = site.clone()
    clone.write(".gitignore", "/build/\n")  # as if the first host had its rules in .git/info/exclude
    with pytest.raises(BakeError, match="git would not ignore it"):
        reveal.reveal(clone.open(), str(clone.root / LOGIN))
    assert not (clone.root / LOGIN).exists()


def test_without_the_key_the_error_names_its_path(site: Site) -> None:
    [key] = site_key.directory().glob("*.key")
    key.unlink()
    assert site.open()  # as `doit validate` does
    assert f"{key}: cannot decrypt the secret store: its key is missing" in site.clone().error()
    assert validation.load(site.root.parent.parent / "other/site/ha.yaml", now=NOW, skips_secrets=True)


def test_a_forged_store_provides_no_file(site: Site) -> None:
    clone = site.clone()
    identity = site.open().ownership.cluster_id()
    assert identity
    clone.write("ha.id", identity[:16] + "0" * 48)
    with pytest.raises(BakeError, match="may be forged"):
        clone.open()


def test_a_build_asks_for_the_passphrase_once_and_validate_does_not(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = Mock(return_value="word")
    monkeypatch.setattr(passphrases, "FOR_CHOSEN", 4)
    monkeypatch.setattr(store_key, "_ask_passphrase", ask)
    main.encrypt(site.open("noSiteKey"), [])
    site.shell(COMMIT)
    ask.reset_mock()
    source = stored_files.Source(site.root / "ha.yaml", site.root / "ha.yaml.secrets", store_key.Key())
    validation.load(source.cluster_file, now=NOW, stored=source)  # as `doit validate` does
    assert not ask.called
    assert passwords(site.clone().build()) == ["hunter-1"] and ask.call_count == 1


def test_the_earlier_state_of_a_rehearsal_has_the_stored_files(site: Site, tmp_path: Path) -> None:
    build = site.clone().open()
    origin = earlier.find(build, "HEAD")
    assert origin
    assert len(earlier.load(build, origin, tmp_path / "earlier").extra_objects) == 2


def test_a_clone_of_a_site_of_0_5_does_not_drop_a_secret(site: Site) -> None:
    for setting in (BUCKET, CHART, MACHINE, REGISTRY):
        site.edit(setting, "")
    build = site.build("helmCharts")
    last_build.record(build, [], lambda _: pytest.fail("no machine is recorded"))
    build.store_site_files(b"")
    site.shell(COMMIT)
    clone = site.clone()
    assert re.search("cannot drop the Secret .*login", clone.error())
    assert passwords(clone.accept()) == passwords(clone.build()) == []


def test_an_ignored_secret_in_a_charts_directory_stops_the_build(site: Site) -> None:
    site.write("chart/Chart.yaml", "{apiVersion: v2, name: db, version: 1.0.0}")
    site.write("chart/templates/login.secret.yaml", secret("hunter-2"))
    site.edit("db.tgz", "chart")
    [warning] = secret_files.warnings(site.open())
    assert warning.stops and warning.name == "secret-not-stored:login.secret.yaml"


def test_the_store_keeps_no_file_that_git_has(site: Site) -> None:
    build = site.open()
    assert b"names.yaml" not in store.read_site_files(build.store_dir, build.key, build.ownership.cluster_id())
    site.shell(f"git add --force {LOGIN}")
    site.build()
    site.shell(f"git rm --quiet {LOGIN}")
    stored_files.check(site.open())
    assert passwords(site.build()) == []


@pytest.mark.slow
def test_the_command_line_takes_the_key_from_a_pipe(site: Site, tmp_path: Path) -> None:
    [key] = site_key.directory().glob("*.key")
    clone = site.clone()
    clone.write(
        "dodo.py", "from nodebake.builder.tasks.doit_plugin.site import load_graph\nglobals().update(load_graph())\n"
    )
    command = [str(Path(sys.executable).with_name("doit")), "reveal", LOGIN, "cluster=ha.yaml", "key=/dev/stdin"]
    environment = os.environ | {"XDG_DATA_HOME": str(tmp_path / "empty")}
    subprocess.run(command, input=key.read_bytes(), cwd=clone.root, env=environment, check=True)
    assert (clone.root / LOGIN).read_text() == secret("hunter-1")


@pytest.mark.built
@pytest.mark.usefixtures("warm_cache")
def test_doit_builds_the_next_update_in_a_clone(tmp_path: Path) -> None:
    system = MACHINE.replace("{files", "{type: none, files")
    text = FILE.replace("name: ha", "name: site") + BUCKET.replace("s3.example", "192.168.10.2") + system + OBJECTS
    first = add_cluster(copy_project(tmp_path / "first"), "site", text + "media: {type: thin}\n")
    site = Site(first.file.parent)
    site.write(".gitignore", "/secrets/\n*.secret.yaml\n")
    site.write("secrets/s3", "long-enough-hunter\n")
    site.write("secrets/cifs", "password=hunter-cifs\n")
    site.write(LOGIN, secret("long-enough-login"))
    site.shell("git init --quiet")
    assert "A Git clone and that key can then build the next update" in first.doit()
    assert "Nothing to build" in first.doit()
    site.shell(COMMIT)

    second = BuildHost(copy_project(tmp_path / "second"), "site")
    site.shell(f"rm -r {second.file.parent}; git clone --quiet . {second.file.parent}")
    assert "hunter" not in second.doit()
    assert "Nothing to build" in second.doit()
    tarballs = [(host.build / "nodes/control-1.tar").read_bytes() for host in (first, second)]
    assert tarballs[0] == tarballs[1] and not Site(second.file.parent).shell("git status --porcelain")
    second.file.write_text(second.file.read_text() + "kubelet: {maxPods: 90}\n")
    assert "control-1" in second.doit("diff")
    second.doit("update")
    assert (second.build.parent / "updates/site-update-2.tar").exists()
