"""The backup target, from the cluster file to the node files."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.etcd.backup_target import interval, mount_point
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.install import rollback
from nodebake.agent.install.artifact import Artifact
from nodebake.agent.status.diagnostics.redact import Redactor
from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.checks.secret_placement import Audit
from nodebake.builder.model.cluster import BackupTarget
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.builder.render.backup_target import configuration
from nodebake.builder.util.errors import BakeErrors
from nodebake.protocol import paths
from nodebake.protocol.backups import intervals
from nodebake.protocol.machine import restarts
from tests.support import samples
from tests.support.builder import artifacts, cluster_files
from tests.support.builder.build_host import Host
from tests.support.security.certificates import data

PASSWORD = "Secret/of+the/bucket0123456789"
LOGIN = "username: u, passwordFile: password"
BUCKET = f"url: 'https://192.168.10.2/bucket', {LOGIN}"


def cluster_file(folder: Path, keys: str) -> str:
    (folder / "password").write_text(PASSWORD)
    return cluster_files.cluster(f"kubernetes: {{etcd: {{backupTarget: {{{keys}}}}}}}", planes=1)


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ("", "either a bucket"),
        (f"path: /mnt/a, {BUCKET}", "either a bucket"),
        ("url: 'https://192.168.10.2/bucket'", "either a bucket"),
        (f"disk: LABEL=a, {BUCKET}", "either a bucket"),
        ("disk: LABEL=a, nfs: '192.168.10.2:/a'", "or one file system"),
        ("disk: /dev/sdb1", "the same disk on each boot"),
        ("disk: 'LABEL=a b'", "not a valid disk path"),
        ("nfs: 'nfs://192.168.10.2/a'", "not an NFS share"),
        ("nfs: '192.168.10.2:/a%h'", "not an NFS share"),
        ("nfs: '192.168.11.2:/a'", "p1 cannot reach the backup target"),
        (f"url: 'https://192.168.10.2/', {LOGIN}", "does not name a bucket"),
        (f"url: 'https://s3.example.internal/bucket', {LOGIN}", "p1 cannot reach the backup target"),
        (f"{BUCKET}2", "cannot read password2"),
    ],
)
def test_mistakes_are_refused(tmp_path: Path, keys: str, problem: str) -> None:
    [(line, _, message, _)] = cluster_files.errors(tmp_path, cluster_file(tmp_path, keys))
    assert line == 6 and problem in message


@pytest.mark.parametrize("value", ["14m", "25h", "1d", "1h30m"])
def test_a_wrong_interval_is_refused(tmp_path: Path, value: str) -> None:
    text = cluster_files.cluster(f"kubernetes: {{etcd: {{backupInterval: {value}}}}}", planes=1)
    [(line, _, message, remedy)] = cluster_files.errors(tmp_path, text)
    assert line == 6 and "not a backup interval" in message and "between 15m and 24h" in remedy


@pytest.mark.parametrize(("value", "event"), [("15m", "*:00/15"), ("90m", "00/1:00"), ("24h", "00:00")])
def test_the_interval_reaches_the_agent_and_restarts_only_the_timer(tmp_path: Path, value: str, event: str) -> None:
    def files(text: str) -> dict[str, restarts.Content]:
        cluster = cluster_files.load(tmp_path, cluster_files.cluster(text, planes=1))
        settings = node_recipe.settings(cluster, "control-plane", node_recipe.any_images())
        return {file.path: restarts.Content((file.data or b"").decode()) for file in settings}

    changed = files(f"kubernetes: {{etcd: {{backupInterval: {value}}}}}")
    assert f"OnCalendar={event} UTC\n" in changed["/etc/systemd/system/nodebake-backup.timer"].text
    assert restarts.impact(files(""), changed) == restarts.Impact(restarted=("nodebake-backup.timer",))
    system = System(tmp_path)
    write_atomic(system.path(paths.BACKUP_INTERVAL), changed[paths.BACKUP_INTERVAL].text)
    assert interval(system) == intervals.parse(value)


def test_only_machines_with_backups_get_the_client_and_the_password(tmp_path: Path) -> None:
    target = cluster_files.load(tmp_path, cluster_file(tmp_path, BUCKET)).backup_target
    assert target
    cluster = replace(samples.external_etcd(), backup_target=target)
    secrets = artifacts.secrets(tmp_path, cluster)
    audit = Audit(cluster, secrets)
    for role, node in {node.role: node for node in cluster.nodes}.items():
        files = node_recipe.own_files(cluster, node, secrets, NOT_BUILT, image=node_recipe.any_images())
        audit.node_files(files, node)
        assert (configuration(target) in files) == (role in ("control-plane", "etcd"))
        assert (configuration(target) in files) == ("rclone" in overlays.packages(cluster, role))
        assert (configuration(target) in files) == ("rclone" in overlays.packages(samples.external_etcd(), role))
    with pytest.raises(BakeErrors, match="password of the backup target"):
        audit.node_files([File("/etc/a", data=PASSWORD.encode())], cluster.workers[0])
    system = System(tmp_path / "machine")
    write_atomic(system.path(paths.BACKUP_TARGET), data(configuration(target)))
    assert PASSWORD not in Redactor.for_machine(system).redact(PASSWORD)


def test_a_new_password_is_a_new_generation(tmp_path: Path) -> None:
    host = Host(tmp_path)
    file = host.file("c.yaml", cluster_file(tmp_path, BUCKET))
    first = host.build(file)
    host.file("password", "another")
    assert host.build(file) == first + 1


def generation(folder: Path, target: BackupTarget | None) -> Artifact:
    """Write the node files of an etcd machine."""
    cluster = replace(samples.external_etcd(), backup_target=target)
    secrets = artifacts.secrets(folder.parent, cluster)
    artifact = Artifact(System(folder), folder, Mock(encode=lambda: b"", part=lambda _: Mock(digest=folder.name)))
    node = cluster.etcd_members[0]
    for file in artifacts.all_node_files(cluster, node, secrets, NOT_BUILT, image=node_recipe.any_images()):
        write_atomic(artifact.node_files.path(file.path), file.data or b"")
    return artifact


@pytest.mark.parametrize("keys", ["path: /mnt/new", BUCKET, None])
def test_a_rollback_restores_a_path_together_with_its_unit(tmp_path: Path, keys: str | None) -> None:
    target = cluster_files.load(tmp_path, cluster_file(tmp_path, keys)).backup_target if keys else None
    previous = generation(tmp_path / "previous", BackupTarget("/mnt/old"))
    newest = generation(tmp_path / "newest", target)
    restored = rollback.stage(previous, newest, tmp_path / "staged").node_files
    assert mount_point(restored) == "/mnt/old"
    assert "ReadWritePaths=-/mnt/old\n" in restored.path("/etc/systemd/system/nodebake-upload.service").read_text()
    rollback.remove_credentials(newest)
    assert PASSWORD not in (newest.node_files.text(paths.BACKUP_TARGET) or "")
