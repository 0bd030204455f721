"""An update comes with ISOs only for new machines, and for those whose old ISO may no longer work."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.commands import report
from nodebake.builder.site import history, iso_renewal
from nodebake.builder.tasks.steps.update import iso_tasks
from nodebake.protocol.updates.generation import Generation
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import merged

SITE = FILE + "  - {name: worker-1, role: worker, address: 192.168.10.21}\n"
GROWN = SITE + "  - {name: worker-2, role: worker, address: 192.168.10.22}\n"
BOTH = "control-1 worker-1"
USER = "{name: alice, sshAuthorizedKeys: [ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 43 + "]}"


def renewed(host: Host, text: str = SITE, **arguments: Any) -> str:
    build = host.record(host.file("ha.yaml", text), **arguments)
    return " ".join(node.name for node in iso_renewal.machines(build.cluster, history.recorded(build)))


@pytest.fixture
def host(tmp_path: Path) -> Host:
    host = Host(tmp_path)
    assert renewed(host) == BOTH
    return host


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("kubelet: {maxPods: 90}\noperatingSystem: {sysctls: {vm.swappiness: '1'}}", ""),
        ("access: {denied: [worker-1], clusterAdmins: [bob]}", ""),
        (f"access: {{machineUsers: [{USER}]}}", "control-1"),
        ("media: {isoPassphrase: true}", "control-1"),
        ("media: {installBy: 2027-06-01}", BOTH),
        ("machineNetwork: {gateway: 192.168.10.1}", BOTH),
        ("operatingSystem: {kernel: backports}", BOTH),
    ],
)
def test_only_settings_that_precede_the_catch_up_count(host: Host, change: str, expected: str) -> None:
    assert renewed(host, merged(SITE, change)) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owners", "kinds", "expected"),
    [
        (["worker-1"], [], "worker-1"),
        (["control-1"], [], "control-1"),
        ([], ["encryption"], "control-1"),
        ([], ["ca"], BOTH),
    ],
)
def test_new_keys_need_new_isos(host: Host, owners: list[str], kinds: list[str], expected: str) -> None:
    host.create_build(host.root / "ha.yaml").rekey(owners, kinds)
    assert renewed(host) == expected


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("", ""),
        ("kubernetes: {loadBalancer: external, controlPlaneEndpoint: '192.168.10.5:6443'}", BOTH),
        ("kubernetes: {etcd: {backupTarget: {nfs: '192.168.10.5:/backups'}}}", "control-1"),
    ],
)
def test_a_move_needs_no_iso_unless_the_catch_up_may_use_the_site(tmp_path: Path, change: str, expected: str) -> None:
    def at_site(site: str) -> str:
        extra = rf"\g<0>, extraNetworks: [{{subnet: {site}.0/24, address: {site}.\1}}]"
        text = re.sub(r"address: 192.168.10.(\d+)", extra, SITE)
        servers = f"machineNetwork: {{gateway: {site}.1, nameservers: [{site}.2], ntp: [{site}.2]}}"
        return merged(text, servers, change or f"kubernetes: {{virtualIP: {site}.9}}")

    host = Host(tmp_path)
    renewed(host, merged(SITE, change))
    assert renewed(host, at_site("10.10.0"), since=1) == expected
    assert renewed(host, at_site("10.20.0"), since=2) == expected


def backup_target(keys: str) -> str:
    return f"kubernetes: {{etcd: {{backupTarget: {{{keys}}}}}}}"


@pytest.mark.slow
def test_a_reinstalled_site_must_find_its_backups(host: Host) -> None:
    def after(*lines: str) -> str:
        since = host.create_build(host.root / "ha.yaml").ownership.history().newest.number
        return renewed(host, merged(SITE, *lines), since=since)

    host.file("password", "first")
    bucket = backup_target("url: 'https://192.168.10.2/a', username: u, passwordFile: password")
    assert after(bucket) == "control-1"
    assert after(bucket, "kubelet: {maxPods: 90}") == ""
    host.file("password", "second")
    assert after(bucket) == "control-1"
    for keys in ("url: 'https://192.168.10.2/b'", "username: other", "region: other"):
        bucket = merged(bucket, backup_target(keys))
        assert after(bucket) == "control-1", keys
    for keys in ("disk: LABEL=a", "disk: LABEL=b", "nfs: '192.168.10.2:/a'", "path: /mnt/backups"):
        assert after(backup_target(keys)) == "control-1", keys
    own_unit = "operatingSystem: {files: [{path: /etc/systemd/system/mnt-backups.mount, source: unit}]}"
    for label in "ab":
        host.file("unit", f"[Mount]\nWhat=LABEL={label}\nWhere=/mnt/backups\n")
        assert after(backup_target("path: /mnt/backups"), own_unit) == "control-1"
    assert after() == "control-1"


@pytest.mark.parametrize("unit", ["mnt-backups.mount", "mnt-backups.automount"])
def test_a_reinstalled_site_must_start_the_operators_mount(tmp_path: Path, unit: str) -> None:
    host = Host(tmp_path)
    entries = []
    for name in ("mnt-backups.mount", "mnt-backups.automount"):
        host.file(name, "[Install]\nWantedBy=multi-user.target\n")
        entries.append(f"{{path: /etc/systemd/system/{name}, source: {name}}}")
    text = merged(SITE, backup_target("path: /mnt/backups"), f"operatingSystem: {{files: [{', '.join(entries)}]}}")
    renewed(host, text)
    assert renewed(host, merged(text, f"operatingSystem: {{units: [{unit}]}}"), since=1) == "control-1"


def test_a_machine_is_new_until_the_cluster_has_its_generation(host: Host) -> None:
    later = merged(GROWN, "kubelet: {maxPods: 90}")
    assert renewed(host, GROWN) == renewed(host, later) == "worker-2"
    assert renewed(host, later, since=2) == ""


def test_all_machines_need_the_addresses_of_the_control_planes(host: Host) -> None:
    assert renewed(host, SITE + "  - {name: other, role: control-plane, address: 192.168.10.12}\n") == f"{BOTH} other"


def test_thin_seeds_follow_the_payload_server_but_not_the_software(host: Host) -> None:
    text = SITE.replace("role: worker", "role: worker, media: {type: thin}")
    renewed(host, text)
    for role in ("control-plane", "worker"):
        host.set_payload("a" * 64, role)
    assert renewed(host, text, since=2) == ""
    assert renewed(host, merged(text, "media: {payloadServer: 'http://192.168.10.2'}")) == "worker-1"


def test_the_shared_isos_come_only_with_a_new_thin_seed(host: Host) -> None:
    def tasks(text: str) -> list[str]:
        return iso_tasks(host.record(host.file("ha.yaml", text)))["task_dep"]

    assert tasks(GROWN) == ["node:worker-2"]
    assert tasks(GROWN.replace(".22}", ".22, media: {type: thin}}")) == ["volume", "boot", "node:worker-2"]


def test_older_thin_seeds_still_need_their_shared_isos(tmp_path: Path) -> None:
    def advice(text: str, **arguments: Any) -> str:
        host = Host(tmp_path)
        return report._new_isos(host.record(host.file("ha.yaml", merged(text, "media: {type: thin}")), **arguments))

    assert advice(SITE).endswith("with this build's shared ISOs.")
    assert advice(GROWN, since=1).endswith("Keep the earlier shared ISOs too: the other machines' own ISOs need them.")


def test_a_minor_version_counts_and_a_patch_does_not(tmp_path: Path) -> None:
    texts = [merged(SITE, f"kubernetes: {{version: {version}}}") for version in ("v1.36.7", "v1.36.8", "v1.37.3")]
    assert [renewed(Host(tmp_path), text) for text in texts] == [BOTH, "", BOTH]


def test_a_new_shim_counts_and_other_packages_do_not(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    for digit, package, expected in (("a", "openssl", ""), ("b", "shim-signed", BOTH)):
        monkeypatch.setattr(iso_renewal, "debian_versions", lambda *_, name=package: {f"amd64/{name}": "2"})
        host.set_payload(digit * 64)
        assert renewed(host) == expected


def test_the_isos_of_a_lost_history_are_replaced(host: Host) -> None:
    assert renewed(host, after=Generation(7, "0" * 12)) == BOTH


def test_an_expired_iso_of_a_load_balancer_is_not_said_to_catch_up(tmp_path: Path) -> None:
    balancer = "  - {name: balancer, role: load-balancer, address: 192.168.10.31}\n"
    text = SITE + balancer + "kubernetes: {loadBalancer: nodes, virtualIP: 192.168.10.9}\n"
    host = Host(tmp_path)
    renewed(host, text)
    build = host.record(host.file("ha.yaml", merged(text, "kubelet: {maxPods: 90}")))
    assert report._new_isos(build).startswith("No machine needs a new ISO")
    advice = report._new_isos(replace(build, now=build.secrets.install_by))
    assert "No machine needs" not in advice and "ISOs of balancer have expired" in advice
