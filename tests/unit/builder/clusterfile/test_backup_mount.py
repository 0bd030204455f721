"""A backup target with a path is mounted, or the build stops."""

import subprocess
from pathlib import Path

import pytest

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.model.machine import UNIT_FOLDER
from nodebake.builder.report import firewall
from nodebake.protocol import paths
from tests.support.builder import artifacts, cluster_files

DISK = "/dev/disk/by-id/usb-Backup_1-0:0"
UUID = "3f1b2c4d-0000-4000-8000-123456789abc"
INSTALL = "[Install]\nWantedBy=multi-user.target\n"
UNITS = {
    "mnt-backups.mount": f"[Mount]\nWhat=LABEL=a\nWhere=/mnt/backups\n{INSTALL}",
    "mnt-backups.automount": f"[Automount]\nWhere=/mnt/backups\n{INSTALL}",
    "needs.service": f"[Unit]\nRequiresMountsFor=/srv /mnt/backups\n{INSTALL}",
    "reads.service": f"[Service]\nExecStart=/bin/ls /mnt/backups\n{INSTALL}",
}
DATA_DISK = f"disks: [{{device: '{DISK}', mountPoint: /mnt/backups}}]"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, text in UNITS.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def own(files: str, units: str = "") -> str:
    entries = ", ".join(f"{{path: {UNIT_FOLDER}/{name}, source: {name}}}" for name in files.split())
    return f"files: [{entries}], units: [{units}]"


def site(target: str, system: str = "", *nodes: str) -> str:
    lines = [f"kubernetes: {{etcd: {{backupTarget: {{{target}}}}}}}", f"operatingSystem: {{{system}}}"]
    return cluster_files.cluster(*nodes, *lines, planes=1)


def stops(folder: Path, text: str) -> list[str]:
    return [warning.name for warning in cluster_files.load(folder, text).warnings if warning.stops]


@pytest.mark.parametrize(
    ("path", "system"),
    [
        ("/mnt/backups", ""),
        ("/mnt/backups", own("mnt-backups.mount")),
        ("/mnt/backups", own("mnt-backups.automount", "mnt-backups.automount")),
        ("/mnt/backups", own("mnt-backups.mount reads.service", "reads.service")),
        ("/mnt/backups/site", own("mnt-backups.mount", "mnt-backups.mount")),
        ("/mnt/backups/site", DATA_DISK),
    ],
)
def test_a_path_that_nothing_mounts_stops_the_build(folder: Path, path: str, system: str) -> None:
    assert stops(folder, site(f"path: {path}", system)) == ["unmounted-backup-target"]


@pytest.mark.parametrize(
    "system",
    [
        own("mnt-backups.mount", "mnt-backups.mount"),
        own("mnt-backups.mount mnt-backups.automount", "mnt-backups.automount"),
        own("mnt-backups.mount needs.service", "needs.service"),
        DATA_DISK,
    ],
)
def test_the_operators_own_mount_stays_valid(folder: Path, system: str) -> None:
    assert stops(folder, site("path: /mnt/backups/", system)) == []


@pytest.mark.parametrize(("role", "expected"), [("control-plane", []), ("worker", ["unmounted-backup-target"])])
def test_one_control_plane_must_have_the_unit(folder: Path, role: str, expected: list[str]) -> None:
    node = cluster_files.node(f"operatingSystem: {{{own('mnt-backups.mount', 'mnt-backups.mount')}}}")
    assert stops(folder, site("path: /mnt/backups", "", node.replace("worker", role))) == expected


@pytest.mark.parametrize(
    ("target", "system", "problem"),
    [
        ("disk: LABEL=a", own("mnt-backups.mount"), "has a mount unit for that path"),
        ("disk: LABEL=a, path: /srv", "", "would hide the data in /srv/volumes"),
        ("nfs: '192.168.10.2:/a'", DATA_DISK, "would hide the data in /mnt/backups"),
        (f"disk: '{DISK}', path: /mnt/other", DATA_DISK, "lets a machine format that disk"),
        (f"disk: '{DISK}-part1'", f"installDisk: {{path: '{DISK}'}}", "lets a machine format that disk"),
    ],
)
def test_the_disk_and_the_path_have_no_second_use(folder: Path, target: str, system: str, problem: str) -> None:
    [(line, _, message, _)] = cluster_files.errors(folder, site(target, system))
    assert line == 6 and problem in message


@pytest.mark.parametrize(
    ("name", "link"),
    [
        ('LABEL="Backups"', "by-label/Backups"),
        ("label=Backups", "by-label/Backups"),
        (f"UUID={UUID.upper()}", f"by-uuid/{UUID}"),
        (f'PARTUUID="{UUID.upper()}"', f"by-partuuid/{UUID}"),
        ("UUID=A1B2-C3D4", "by-uuid/A1B2-C3D4"),  # exFAT
        (f"LABEL={UUID.upper()}", f"by-label/{UUID.upper()}"),
    ],
)
def test_a_disk_as_blkid_or_gdisk_prints_it_gets_the_link_of_udev(folder: Path, name: str, link: str) -> None:
    target = cluster_files.load(folder, site(f"disk: '{name}'")).backup_target
    assert target and target.disk == f"/dev/disk/{link}"


def test_a_share_needs_a_port_and_a_client(folder: Path) -> None:
    cluster = cluster_files.load(folder, site("nfs: '192.168.10.2:/a'", "type: none"))
    assert "missing-program:backupTarget" in [warning.name for warning in cluster.warnings]
    assert (2049, ["192.168.10.2"]) in [(rule.port.number, rule.destinations) for rule in firewall.outbound(cluster)]


def systemd(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    return result.stdout.strip() + result.stderr


@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize(
    ("target", "path", "source"),
    [
        ("disk: LABEL=my-backups+1", "/mnt/backups", "/dev/disk/by-label/my-backups+1"),
        (f"disk: '{DISK}', path: /srv/my-backups", "/srv/my-backups", DISK),
        ("nfs: '192.168.10.2:/export/a'", "/mnt/backups", "192.168.10.2:/export/a"),
    ],
)
def test_systemd_accepts_and_enables_the_unit(folder: Path, target: str, path: str, source: str) -> None:
    cluster = cluster_files.load(folder, site(target))
    assert not any(warning.stops for warning in cluster.warnings)
    secrets = artifacts.secrets(folder, cluster)
    images = node_recipe.any_images()
    plane, worker = (
        {file.path: file.data for file in node_recipe.own_files(cluster, node, secrets, NOT_BUILT, image=images)}
        for node in cluster.nodes
    )
    name = systemd("systemd-escape", "--path", "--suffix=mount", path)
    assert plane[paths.OPERATOR_UNITS] == f"{name}\n".encode() and paths.OPERATOR_UNITS not in worker
    assert paths.DISKS not in plane, "the agent would format an empty disk"
    unit = folder / f"root{UNIT_FOLDER}" / name
    unit.parent.mkdir(parents=True)
    unit.write_bytes(plane[f"{UNIT_FOLDER}/{name}"] or b"")
    assert f"What={source}\n" in unit.read_text()
    assert systemd("systemd-analyze", "verify", "--recursive-errors=no", unit) == ""

    systemd("systemctl", f"--root={folder / 'root'}", "enable", name)
    starters = {link.parent.stem for link in unit.parent.glob("*.wants/*")}
    if source.startswith("/dev/"):
        assert starters == {"local-fs.target", systemd("systemd-escape", "--path", "--suffix=device", source)}
    else:
        services = {Path(file.path).name for file in node_recipe.settings(cluster, "control-plane", images)}
        assert len(starters & services) == 2 and "remote-fs.target" in starters
