"""The key installDisk, from the cluster file to the installer."""

from __future__ import annotations

from pathlib import Path

import pytest

from recipes.artifacts.operating_system import installer
from recipes.installer.settings import DiskRule, Settings
from tests.support import artifacts
from tests.support.cluster_files import cluster, errors, load, node

DATA_DISK = "disks: [{device: /dev/sdb, mountPoint: /srv/b}]"


def test_the_rule_of_a_node_replaces_that_of_the_cluster(tmp_path: Path) -> None:
    entry = node("installDisk: {serial: S1, minSize: 400G}")
    shared = "installDisk: {path: /dev/sda, smallest: true, minSize: 1.5Ti, wipe: true}"
    loaded = load(tmp_path, cluster(entry, shared, DATA_DISK, planes=1))
    secrets = artifacts.secrets(tmp_path, loaded)
    rules = {
        "w1": DiskRule(path="/dev/sda", smallest=True, min_size=3 << 39, wipe=True),
        "x": DiskRule(serial="S1", min_size=400 * 10**9),
    }
    for name, rule in rules.items():
        line = installer.settings(loaded, loaded.node(name), secrets, "0", {}).lines()[-1]
        settings = Settings.parse(line.removeprefix("installer "))
        assert (settings.rule, settings.data_disks) == (rule, ["/dev/sdb"])


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("installDisk: {minSize: 1Gi}", "needs a larger disk"),
        ("installDisk: {minSize: big}", "a size"),
        ("installDisk: {path: sda}", "the path of a disk"),
        ("installDisk: {wipe: true}\noperatingSystem: none", "has no effect"),
        (f"installDisk: {{path: /dev/sdb}}\n{DATA_DISK}", "has this disk too"),
    ],
)
def test_a_mistake_gets_one_error(tmp_path: Path, text: str, problem: str) -> None:
    [(line, _, message, _)] = errors(tmp_path, cluster(text))
    assert line == 8
    assert problem in message
