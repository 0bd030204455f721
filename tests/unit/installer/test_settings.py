"""The keys installDisk and kernelArgs, from the cluster file to the installer."""

from pathlib import Path

import pytest

from nodebake.builder.artifacts.seed import documents, installer_settings
from nodebake.protocol.artifacts.installer_settings import DiskRule, Settings
from nodebake.protocol.artifacts.manifest import Part
from tests.support.builder import artifacts
from tests.support.builder.cluster_files import cluster, errors, load, merged, node

DATA_DISK = "operatingSystem: {disks: [{device: /dev/sdb, mountPoint: /srv/b}]}"
UNSAFE_WIPE = """\
apiVersion: nodebake/v1
name: wipe
machineNetwork: {subnet: 192.168.51.0/24, interface: eno1}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.51.11,
     operatingSystem: {installDisk: {path: /dev/sda, wipe: true}}}
  - {name: worker-1, role: worker, address: 192.168.51.21,
     operatingSystem: {installDisk: {smallest: true, wipe: true}}}
"""


def test_the_rule_of_a_node_replaces_that_of_the_cluster(tmp_path: Path) -> None:
    entry = node("operatingSystem: {installDisk: {serial: S1, minSize: 400G}}")
    shared = "operatingSystem: {installDisk: {path: /dev/disk/by-id/a, smallest: true, minSize: 1.5Ti, wipe: true}}"
    loaded = load(tmp_path, cluster(entry, merged(shared, DATA_DISK), planes=1))
    secrets = artifacts.secrets(tmp_path, loaded)
    rules = {
        "w1": DiskRule(path="/dev/disk/by-id/a", smallest=True, min_size=3 << 39, wipe=True),
        "x": DiskRule(serial="S1", min_size=400 * 10**9),
    }
    for name, rule in rules.items():
        settings = Settings.parse(installer_settings(loaded, loaded.node(name), secrets).to_json())
        assert (settings.rule, [*settings.data_disks]) == (rule, ["/dev/sdb"])


def test_the_installer_itself_starts_without_huge_pages(tmp_path: Path) -> None:
    loaded = load(tmp_path, cluster(node("operatingSystem: {kernelArgs: [hugepages=16384, nosmt]}"), planes=1))
    secrets = artifacts.secrets(tmp_path, loaded)
    files = documents(loaded, loaded.node("x"), secrets, sha256="ab" * 32, boot=[Part("os.img", "cd" * 32, 1)])
    assert b"\nargs=nosmt\n" in files["nodebake.grubenv"]
    assert installer_settings(loaded, loaded.node("x"), secrets).kernel_args == "hugepages=16384 nosmt"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("operatingSystem: {installDisk: {minSize: 1Gi}}", "needs a larger disk"),
        ("operatingSystem: {installDisk: {minSize: big}}", "a size"),
        ("operatingSystem: {installDisk: {minSize: 2T, maxSize: 1T}}", "maxSize is below minSize"),
        ("operatingSystem: {installDisk: {mirror: true, serial: S1}}", "a mirror needs two disks"),
        ("operatingSystem: {installDisk: {wipe: true}}", "cannot wipe"),
        (
            "operatingSystem: {installDisk: {path: /dev/disk/by-path/pci-0000:3b:00.0-nvme-1, wipe: true}}",
            "cannot wipe",
        ),
        ("operatingSystem: {installDisk: {path: sda}}", "a valid disk path"),
        ("operatingSystem: {installDisk: {wipe: true}, type: none}", "has no effect"),
        (merged(DATA_DISK, "operatingSystem: {installDisk: {path: /dev/sdb}}"), "also listed under disks"),
    ],
)
def test_a_mistake_gets_one_error(tmp_path: Path, text: str, problem: str) -> None:
    [(line, _, message, _)] = errors(tmp_path, cluster(text))
    assert line == 8
    assert problem in message


def test_wiping_needs_a_rule_that_names_one_physical_disk(tmp_path: Path) -> None:
    refusals = errors(tmp_path, UNSAFE_WIPE)
    assert [(line, column) for line, column, _, _ in refusals] == [(6, 60), (8, 60)]
    assert all("cannot wipe" in problem and "serial" in remedy for _, _, problem, remedy in refusals)


@pytest.mark.parametrize("text", [DATA_DISK, "operatingSystem: {installDisk: {path: /dev/sdb}}"])
def test_a_name_that_the_kernel_assigns_gets_a_warning(tmp_path: Path, text: str) -> None:
    assert "can be a different disk" in str(load(tmp_path, cluster(text)).warnings)
    assert "can be a different disk" not in str(load(tmp_path, cluster(text.replace("sdb", "disk/by-id/b"))).warnings)
