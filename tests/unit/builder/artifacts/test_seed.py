"""Test the NoCloud ISO with cloud-init and with programs that read ISO images."""

import json
import os
import re
import subprocess
import tempfile
import time
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodebake.builder.artifacts import seed
from nodebake.builder.formats import iso_layout
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Cluster, Link, Network, Node
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import linux
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.install import manifests
from tests.support.needs import require, unavailable

NAMES = {
    "user-data",
    "meta-data",
    "network-config",
    "manifest",
    "first-boot",
    "node.tar",
}
BONDED = Network(
    links=(Link("nic0", "52:54:00:00:20:01"), Link("nic1", "52:54:00:00:20:02")),
    addresses=(samples.address("192.168.10.21/24"), samples.address("192.168.11.21/24")),
    device="vlan120",
    netplan_json=json.dumps(
        {
            "ethernets": {"nic0": {}, "nic1": {}},
            "bonds": {"bond0": {"interfaces": ["nic0", "nic1"], "parameters": {"mode": "802.3ad"}}},
            "vlans": {"vlan120": {"id": 120, "link": "bond0"}},
        }
    ),
    mtu=9000,
    gateway=IPv4Address("192.168.10.1"),
    nameservers=(IPv4Address("192.168.10.2"),),
    search=("example.org",),
)


def with_network(network: Network) -> tuple[Cluster, Node]:
    cluster = samples.ha()
    return cluster, cluster.workers[0]._replace(network=network)


def network(cluster: Cluster, node: Node) -> Any:
    return yaml.safe_load(seed.network_config(cluster, node))


def iso(tmp_path: Path, name: str = "seed.iso", mtime: int = 1_700_000_000) -> Path:
    tarball = tmp_path / "node.tar"
    tarball.write_bytes(b"tarball" * 1000)
    cluster = samples.ha()
    documents = seed.documents(cluster, cluster.workers[0], manifests.signer(), sha256="ab" * 32)
    return seed.write(documents, tarball, tmp_path / name, mtime=mtime)


@pytest.mark.parametrize(
    "command",
    [("bsdtar", "-tf"), ("isoinfo", "-R", "-f", "-i"), ("isoinfo", "-J", "-f", "-i"), ("xorriso", "-indev")],
    ids=" ".join,
)
def test_every_reader_finds_the_files(tmp_path: Path, command: tuple[str, ...]) -> None:
    more = ("-find", "/") if command[0] == "xorriso" else ()
    output = subprocess.run([*command, iso(tmp_path), *more], capture_output=True, text=True, check=True).stdout
    assert {line.strip("'/") for line in output.splitlines()} >= NAMES


def test_the_volume_label_is_cidata(tmp_path: Path) -> None:
    data = iso(tmp_path).read_bytes()[16 * 2048 : 17 * 2048]
    assert data[1:6] == b"CD001" and data[40:72].decode().rstrip() == "cidata"


def test_the_iso_contains_the_tarball_unchanged(tmp_path: Path) -> None:
    path = iso(tmp_path)
    out = subprocess.run(["bsdtar", "-xOf", path, "node.tar"], capture_output=True, check=True).stdout
    assert out == (tmp_path / "node.tar").read_bytes()
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_full_temporary_folder_is_an_error_for_the_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    iso_layout.lay_out.cache_clear()
    monkeypatch.setattr(tempfile, "TemporaryFile", partial(Path("/dev/full").open, "r+b"))
    with pytest.raises(BakeError, match="the disk is full") as raised:
        iso(tmp_path)
    assert str(raised.value).startswith(tempfile.gettempdir())


def test_isos_are_reproducible_at_any_time_and_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = iso(tmp_path).read_bytes()
    iso_layout.lay_out.cache_clear()
    monkeypatch.setenv("TZ", "Asia/Kathmandu")
    time.tzset()
    mask = os.umask(0o077)
    try:
        time.sleep(1.05)  # ISO times are whole seconds
        again = iso(tmp_path, "again.iso").read_bytes()
    finally:
        os.umask(mask)
        monkeypatch.undo()
        time.tzset()
    assert again == first
    assert iso(tmp_path, "later.iso", mtime=1_700_000_060).read_bytes() != first


def test_files_of_any_size_are_at_their_places(tmp_path: Path) -> None:
    (tmp_path / "odd").write_bytes(os.urandom(5_000_001))  # neither whole sectors nor whole chunks
    (tmp_path / "whole").write_bytes(os.urandom(2048 * 100))
    (tmp_path / "empty").write_bytes(b"")
    contents: dict[str, bytes | Path] = {"a": b"small", "z": b"last"}
    contents |= {name: tmp_path / name for name in ("odd", "whole", "empty")}
    written = seed.write_iso(contents, tmp_path / "volume.iso", label="cidata", mtime=1)
    for name, content in contents.items():
        expected = content if isinstance(content, bytes) else content.read_bytes()
        assert subprocess.check_output(["bsdtar", "-xOf", written, name]) == expected
    blocks = int.from_bytes(written.read_bytes()[16 * 2048 + 80 :][:4], "little")  # ECMA-119, 8.4.8
    assert blocks * 2048 == written.stat().st_size


def test_isos_with_files_of_the_same_sizes_share_no_content(tmp_path: Path) -> None:
    first = seed.write_iso({"token": b"secret-1"}, tmp_path / "1.iso", label="cidata", mtime=1).read_bytes()
    second = seed.write_iso({"token": b"secret-2"}, tmp_path / "2.iso", label="cidata", mtime=1).read_bytes()
    assert first != second == first.replace(b"secret-1", b"secret-2")


@pytest.mark.parametrize("size", [4_300_000_000, 8_600_000_000], ids=["two extents", "three extents"])
def test_tarballs_over_4_gib_are_complete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    copy = linux.copy_file_range

    def copy_except_holes(source: int, out: int, length: int, start: int, to: int) -> int:
        """Copy like the kernel, but leave holes in the copy, because writing 4 GiB takes 10 s."""
        hole = os.lseek(source, start, os.SEEK_DATA) - start
        return min(hole, length) or copy(source, out, length, start, to)

    monkeypatch.setattr(linux, "copy_file_range", copy_except_holes)
    large = tmp_path / "large.tar"
    target = tmp_path / "large.iso"
    with large.open("wb") as file:
        file.seek(size - 3)
        file.write(b"end")
    (tmp_path / "z").write_bytes(b"last")
    contents: dict[str, bytes | Path] = {"node.tar": large, "a": b"small", "z": tmp_path / "z"}
    seed.write_iso(contents, target, label="cidata", mtime=1)
    listing = subprocess.run(["bsdtar", "-tvf", target], capture_output=True, text=True, check=True).stdout
    assert str(size) in listing
    last = subprocess.run(["bsdtar", "-xOf", target, "z"], capture_output=True, check=True).stdout
    assert last == b"last"


def test_the_payload_volume_contains_all_payloads(tmp_path: Path) -> None:
    volume = seed.write_payloads([Blob.of("layer", b"payload")], tmp_path / "p.iso", manifests.signer(), mtime=1)
    assert volume.read_bytes()[16 * 2048 + 40 : 16 * 2048 + 72].rstrip() == b"nodebake"
    listing = subprocess.run(["bsdtar", "-tf", volume], capture_output=True, text=True, check=True).stdout
    assert listing.splitlines() == [".", "payloads.tar"]


# -- user-data --------------------------------------------------------------------------------------------------------


def user_data(cluster: Cluster) -> dict[str, Any]:
    text = seed.user_data(cluster)
    assert text.startswith(b"#cloud-config\n")
    config = yaml.safe_load(text)
    assert isinstance(config, dict)
    return config


def test_user_data_has_the_users_and_first_boot() -> None:
    config = user_data(samples.ha())
    assert config["preserve_hostname"] is False and config["ssh_pwauth"] is False
    assert config["users"][0]["ssh_authorized_keys"] == [samples.SSH_KEY]
    assert config["users"][0]["lock_passwd"] is True
    assert config["users"][0]["groups"] == config["users"][0]["primary_group"], "the group may exist or not"
    assert config["ssh_deletekeys"] is True and config["ssh"]["emit_keys_to_console"] is True
    files = {file["path"]: file for file in config["write_files"]}
    unit = files["/etc/systemd/system/nodebake-first-boot.service"]["content"]
    program = files["/var/lib/nodebake/first-boot"]
    assert "ExecStart=/bin/sh /var/lib/nodebake/first-boot install" in unit
    assert program["permissions"] == "0755" and program["content"].startswith("#!/bin/sh\n")
    assert config["runcmd"][-1] == ["systemctl", "start", "--no-block", "nodebake-first-boot.service"]
    assert config["runcmd"][:2] == [["sync"], ["systemctl", "enable", "--no-reload", "nodebake-first-boot.service"]]


@pytest.mark.parametrize("is_enabled", [False, True])
@pytest.mark.parametrize("last_module", ["write_files", "runcmd", "scripts_user"])
def test_cloud_init_repeats_its_modules_until_it_has_enabled_first_boot(
    tmp_path: Path, last_module: str, is_enabled: bool
) -> None:
    """Before scripts_user has run, only an earlier seed can have enabled the unit."""
    ((shell, option, script),) = user_data(samples.ha())["bootcmd"]
    marks = tmp_path / "var/lib/cloud/instance/sem"
    units = tmp_path / "etc/systemd/system"
    marks.mkdir(parents=True)
    for module in ("ssh", "users_groups", last_module):
        (marks / f"config_{module}").touch()
    (units / "multi-user.target.wants").mkdir(parents=True)
    (units / "nodebake-first-boot.service").write_text("[Unit]\n")
    if is_enabled:
        (units / "multi-user.target.wants/nodebake-first-boot.service").symlink_to("../nodebake-first-boot.service")
    subprocess.run([shell, "-eu", option, re.sub(r"(?<= )/", f"{tmp_path}/", script)], check=True)
    assert len([*marks.iterdir()]) == (3 if is_enabled and last_module == "scripts_user" else 0)


@pytest.mark.parametrize("content", ["", "complete"])
@pytest.mark.parametrize(
    "name", ["ssh/ssh_host_ed25519_key", "iscsi/initiatorname.iscsi", "systemd/system/nodebake-first-boot.service"]
)
def test_a_file_that_a_power_cut_has_emptied_is_removed(tmp_path: Path, name: str, content: str) -> None:
    ((shell, option, script),) = user_data(samples.ha())["bootcmd"]
    script = re.sub(r"(?<= )/", f"{tmp_path}/", script).replace("systemctl", "echo")
    (tmp_path / "var/lib/cloud/instance/sem").mkdir(parents=True)
    file = tmp_path / "etc" / name
    file.parent.mkdir(parents=True)
    file.write_text(content)
    output = subprocess.check_output([shell, "-eu", option, script], text=True)
    assert file.exists() == bool(content)
    assert output == ("" if content else "daemon-reload\n")


@pytest.mark.parametrize("content", ["", "configuration"])
@pytest.mark.parametrize(
    "name",
    ["netplan/50-cloud-init.yaml", "systemd/network/10-cloud-init-nic0.network", "network/interfaces.d/50-cloud-init"],
)
def test_a_machine_reboots_once_as_a_new_instance_if_its_network_configuration_is_empty(
    tmp_path: Path, name: str, content: str
) -> None:
    ((shell, option, script),) = user_data(samples.ha())["bootcmd"]
    script = re.sub(r"(?<= )/", f"{tmp_path}/", script).replace("systemctl", "echo")
    instance_id = tmp_path / "var/lib/cloud/data/instance-id"
    for file, text in {instance_id: "worker-1", tmp_path / "etc" / name: content}.items():
        file.parent.mkdir(parents=True)
        file.write_text(text)
    (tmp_path / "var/lib/cloud/instance/sem").mkdir(parents=True)

    reboots = ["reboot" in subprocess.check_output([shell, option, script], text=True) for _ in range(2)]

    assert reboots == [content == "", False]
    assert instance_id.exists() == (content != "")


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    files = {file["path"]: file["content"] for file in user_data(samples.ha())["write_files"]}
    unit = tmp_path / "nodebake-first-boot.service"
    unit.write_text(files["/etc/systemd/system/nodebake-first-boot.service"])
    done = subprocess.run(["systemd-analyze", "verify", "--man=no", unit], capture_output=True, text=True)
    assert [line for line in done.stderr.splitlines() if unit.name in line] == []


def test_baked_host_keys_are_not_deleted() -> None:
    assert user_data(samples.ha(bake_ssh_host_keys=True))["ssh_deletekeys"] is False


def test_time_servers_are_set_without_a_package_manager() -> None:
    config = user_data(samples.ha(ntp=("10.0.0.1", "10.0.0.2")))
    files = {file["path"]: file["content"] for file in config["write_files"]}
    [path] = [path for path, content in files.items() if "NTP=10.0.0.1 10.0.0.2\n" in content]
    folder, _, name = path.rpartition("/")
    assert folder == "/etc/systemd/timesyncd.conf.d"
    assert name < "10-nodebake.conf", "that file replaces the servers of earlier files when an update changes them"
    assert "ntp" not in config and "packages" not in config


def test_user_data_contains_no_secret(tmp_path: Path) -> None:
    cluster = samples.ha(bake_ssh_host_keys=True)
    secrets = artifacts.secrets(tmp_path, cluster)
    text = b"".join(
        [
            seed.user_data(cluster),
            seed.meta_data(cluster.control_planes[0], "ab" * 32),
            seed.network_config(cluster, cluster.control_planes[0]),
        ]
    )
    assert b"PRIVATE KEY" not in text
    for token in secrets.tokens.values():
        assert token.secret.encode() not in text


@pytest.mark.slow
def test_user_data_satisfies_cloud_init_s_schema(tmp_path: Path) -> None:
    require("cloud-init")
    version = subprocess.run(["cloud-init", "--version"], capture_output=True, text=True)
    config = user_data(samples.ha(ntp=("10.0.0.1",)))
    if int((version.stdout + version.stderr).split()[-1].split(".")[0]) < 23:
        del config["locale"]  # older versions support `locale: false`, but their schema rejects it
    path = tmp_path / "user-data"
    path.write_text("#cloud-config\n" + yaml.safe_dump(config))
    done = subprocess.run(["cloud-init", "schema", "--config-file", path], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


# -- meta-data and network-config -------------------------------------------------------------------------------------


def test_the_instance_id_contains_the_artifact_s_digest() -> None:
    node = samples.ha().workers[0]
    first, second = (yaml.safe_load(seed.meta_data(node, digest * 32)) for digest in ("ab", "cd"))
    assert first == {"instance-id": "worker-1-abababababababab", "local-hostname": "worker-1"}
    assert second["instance-id"] != first["instance-id"]


def test_a_card_matched_by_mac_without_a_default_route() -> None:
    cluster = samples.ha()
    config = network(cluster, cluster.workers[0])
    card = config["ethernets"]["nic0"]
    assert card["match"] == {"macaddress": "52:54:00:00:10:15"} and card["set-name"] == "nic0"
    assert card["addresses"] == ["192.168.10.21/24"] and card["dhcp4"] is False and card["link-local"] == []
    assert card["routes"] == [{"to": "10.96.0.0/16", "via": "192.168.10.11"}], "cloud-init's schema requires a next hop"


def test_a_card_matched_by_name() -> None:
    cluster, node = with_network(Network((Link("ens3"),), (samples.address("10.1.1.1/24"),), "ens3"))
    assert "match" not in network(cluster, node)["ethernets"]["ens3"]


def test_a_machine_without_a_kubelet_needs_no_service_route() -> None:
    cluster = samples.external_etcd()
    assert "routes" not in network(cluster, cluster.etcd_members[0])["ethernets"]["nic0"]


def test_the_addresses_are_on_the_vlan_above_the_bond() -> None:
    cluster, node = with_network(BONDED)
    config = network(cluster, node)
    assert set(config["ethernets"]) == {"nic0", "nic1"}
    assert "addresses" not in config["ethernets"]["nic0"] and config["ethernets"]["nic1"]["mtu"] == 9000
    bond = config["bonds"]["bond0"]
    assert bond["interfaces"] == ["nic0", "nic1"] and bond["parameters"]["mode"] == "802.3ad"
    vlan = config["vlans"]["vlan120"]
    assert (vlan["id"], vlan["link"]) == (120, "bond0")
    assert vlan["addresses"] == ["192.168.10.21/24", "192.168.11.21/24"]
    assert vlan["routes"] == [{"to": "0.0.0.0/0", "via": "192.168.10.1"}]
    assert vlan["nameservers"] == {"addresses": ["192.168.10.2"], "search": ["example.org"]}


RENDER = """
import json, sys, tempfile
from cloudinit.net import network_state
from cloudinit.net.{renderer} import Renderer
state = network_state.parse_net_config_data(json.load(sys.stdin), renderer=Renderer({{}}))
target = tempfile.mkdtemp(dir={folder!r})
Renderer({settings}).render_network_state(state, target=target)
"""


@pytest.mark.parametrize(("renderer", "settings"), [("networkd", "{}"), ("netplan", "{'netplan_path': 'np.yaml'}")])
def test_cloud_init_s_renderers_accept_the_network_configuration(tmp_path: Path, renderer: str, settings: str) -> None:
    system = "/usr/bin/python3"
    if not Path(system).exists() or subprocess.run([system, "-c", "import cloudinit"], capture_output=True).returncode:
        unavailable("cloud-init's Python modules are not installed: apt install cloud-init")
    if renderer == "networkd" and os.geteuid() != 0:
        unavailable("cloud-init's networkd renderer changes the owner of its files: run this test as root")
    cluster, node = with_network(BONDED)
    for config in (network(cluster, node), network(cluster, cluster.workers[0])):
        program = RENDER.format(renderer=renderer, folder=str(tmp_path), settings=settings)
        done = subprocess.run([system, "-c", program], input=json.dumps(config), capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
    rendered = "".join(path.read_text() for path in tmp_path.rglob("*") if path.is_file())
    for expected in ("192.168.10.21/24", "52:54:00:00:20:02", "10.96.0.0/16", "bond0", "120"):
        assert expected in rendered, rendered


def test_each_change_of_an_artifact_changes_the_instance_id(tmp_path: Path) -> None:
    cluster = samples.ha()
    worker = samples.ha().workers[0]
    tarball = tmp_path / "node.tar"
    tarball.write_bytes(b"tarball")

    def instance(cluster: Cluster, node: Node, sha256: str) -> str:
        documents = seed.documents(cluster, node, manifests.signer(), sha256=sha256)
        path = seed.write(documents, tarball, tmp_path / "n.iso", mtime=1)
        out = subprocess.run(["bsdtar", "-xOf", path, "meta-data"], capture_output=True, check=True).stdout
        return str(yaml.safe_load(out)["instance-id"])

    routed = worker._replace(network=worker.network._replace(mtu=9000))
    instance_ids = [
        instance(cluster, worker, "ab" * 32),
        instance(cluster, worker, "cd" * 32),
        instance(cluster, routed, "ab" * 32),
        instance(replace(cluster, users=()), worker, "ab" * 32),
    ]
    assert len(set(instance_ids)) == 4
    assert instance(cluster, worker, "ab" * 32) == instance_ids[0]
