import errno
import json
import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.install import changes, machine_settings, rollback, write_files
from nodebake.agent.install.artifact import Artifact, Reason
from nodebake.agent.install.store import blobs, generation_store
from nodebake.protocol import paths
from nodebake.protocol.artifacts.parts import PartDescription
from nodebake.protocol.artifacts.payload import mount_point
from nodebake.protocol.machine.daemons import BALANCER
from nodebake.protocol.paths import CURRENT_PAYLOAD, ETCD_DATA_OWNER, PENDING_ARTIFACT
from tests.support.machines.machine import UNITS, WANTS, Files, Killed, Machine

CONFIG = "/etc/containerd/config.toml"
KEY = "/etc/kubernetes/pki/node.key"
ENVIRONMENT = "/etc/nodebake/node.env"


def restarted(services: Mock) -> list[str]:
    """Return the units that the last installation has restarted."""
    (units,) = services.start.call_args.args
    return [unit for unit in units if unit in services.start.call_args.kwargs["restarted"]]


def test_an_artifact_replaces_the_files_of_the_earlier_one(machine: Machine, services: Mock) -> None:
    assert machine.install(machine.artifact("a")) == 0
    inode = machine.path("/etc/sysusers.d/nodebake.conf").stat().st_ino
    assert machine.install(machine.artifact("b")) == 0
    assert machine.release == machine.path(CONFIG).read_text() == "b"
    assert machine.path(KEY).stat().st_mode & 0o777 == 0o600
    assert machine.path("/etc/sysusers.d/nodebake.conf").stat().st_ino == inode, "only changed files are written"
    assert not machine.path(f"{UNITS}/only-a.service").exists()
    services.stop.assert_called_with(["only-a.service"])
    assert machine.path("/etc/mine").read_text() == "kept"
    assert write_files.find_differences(machine.system, machine.artifact("b")) == []


def test_first_boot_ends_by_asking_to_detach_the_iso(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    assert machine.install(machine.artifact("a"), Reason.INSTALL) == 0
    assert "detach it now" in capsys.readouterr().err.splitlines()[-1]


def test_a_firewall_is_logged_once_and_stops_no_installation(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    findings = Mock(return_value=["pods are cut off"])
    monkeypatch.setattr("nodebake.agent.status.network.checks.blocked_ports", lambda _: ["a port is closed"])
    monkeypatch.setattr("nodebake.agent.status.network.checks.problems", findings)
    assert machine.install(machine.artifact("a")) == 0
    output = capsys.readouterr().err
    assert output.count("WARNING: a port is closed") == output.count("WARNING: pods are cut off") == 1


def test_a_full_disk_is_refused_before_anything_changes(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.install(machine.artifact("a"))
    before = machine.state()
    artifact = machine.artifact("b")
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=4096))
    assert machine.install(artifact) == 88 and ": 4 KiB free" in capsys.readouterr().err
    assert machine.state() == before


@pytest.mark.parametrize("name", ["manifest", ".node.key.new", ".kubelet.service.new"])
def test_a_disk_that_fills_up_leaves_all_old_files_in_place(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    """name: the first file that does not fit"""
    machine.install(machine.artifact("a"))
    write_bytes = Path.write_bytes

    def write(path: Path, data: bytes) -> int:
        if path.name == name:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write_bytes(path, data)

    with monkeypatch.context() as full:
        full.setattr(Path, "write_bytes", write)
        assert machine.install(machine.artifact("b")) == 73
    assert "cannot write to this machine's disk: No space left on device\n  -> " in capsys.readouterr().err
    assert (machine.release, machine.path(CONFIG).read_text(), machine.path(KEY).read_text()) == ("a", "a", "key a")
    assert machine.install(machine.artifact("b")) == 0 and machine.release == "b"


def test_the_installed_artifact_cancels_an_interrupted_one(machine: Machine) -> None:
    machine.install(machine.artifact("a"))
    generation_store.commit(machine.system, machine.artifact("b"), Reason.APPLY, may_return=True)
    assert machine.install(machine.artifact("a")) == 0
    assert machine.release == "a" and not machine.path(PENDING_ARTIFACT).is_symlink()


@pytest.mark.parametrize("name", [ENVIRONMENT, f"{WANTS}/kubelet.service"])
def test_a_file_can_replace_a_folder_of_the_earlier_artifact(machine: Machine, name: str) -> None:
    machine.install(machine.artifact("a"))
    machine.path(name).unlink()
    machine.write(f"{name}/inner/old", "old")
    placed = machine.path(paths.INSTALLED_FILES)
    placed.write_text(placed.read_text().replace(f"{name}\n", f"{name}/inner/old\n"))
    assert machine.install(machine.artifact("b")) == 0
    assert not machine.path(name).is_dir()


def test_a_folder_can_replace_a_file_of_the_earlier_artifact(machine: Machine) -> None:
    machine.install(machine.artifact("a", {"/etc/kubernetes/admission": "a"}))
    assert machine.install(machine.artifact("b", {"/etc/kubernetes/admission/limits": "b"})) == 0
    assert machine.path("/etc/kubernetes/admission/limits").read_text() == "b"


def test_a_folder_with_files_of_others_is_kept(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    machine.write(f"{CONFIG}/own", "kept")
    assert machine.install(machine.artifact("a")) == 73
    assert f"{CONFIG}: a directory with this name contains files that Nodebake did not" in capsys.readouterr().err
    assert machine.path(f"{CONFIG}/own").read_text() == "kept"


def redirect(link: Path) -> None:
    link.unlink()
    link.symlink_to("/dev/null")


DAMAGES: dict[str, tuple[str, Callable[[Path], object]]] = {
    "content": (CONFIG, partial(Path.write_text, data="x")),
    "identity": ("/etc/nodebake/node.json", partial(Path.write_text, data="{")),
    "mode": (KEY, partial(Path.chmod, mode=0o644)),
    "link": (f"{WANTS}/kubelet.service", redirect),
    "missing file": (f"{UNITS}/kubelet.service", Path.unlink),
    "payload": (CURRENT_PAYLOAD, Path.unlink),
}


@pytest.mark.slow
@pytest.mark.parametrize("what", DAMAGES)
def test_the_installed_artifact_repairs_what_was_changed(
    machine: Machine, what: str, services: Mock, capsys: pytest.CaptureFixture[str]
) -> None:
    name, damage = DAMAGES[what]
    machine.write("/var/lib/kubelet/pki/kubelet-client-current.pem", "")
    machine.install(machine.artifact("a"))
    before = machine.state()
    damage(machine.path(name))
    assert write_files.find_differences(machine.system, machine.artifact("a")) == [name]
    assert machine.install(machine.artifact("a")) == 0
    assert f"that were changed since the installation: {name}\n" in capsys.readouterr().err
    assert machine.state() == before
    assert restarted(services) == (["kubelet.service"] if what in ("content", "mode", "missing file") else [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "is_restarted"),
    [("new key", False), ("new payload", True), ("repaired unit", True), ("interrupted", True), ("rejected", True)],
)
def test_the_load_balancer_is_restarted_only_if_a_reload_is_not_enough(
    machine: Machine, services: Mock, case: str, is_restarted: bool
) -> None:
    files = {f"{UNITS}/{BALANCER}": f"ExecStart={CURRENT_PAYLOAD}/bin/haproxy {KEY}", f"{WANTS}/{BALANCER}": "link"}
    assert machine.install(machine.artifact("a", files)) == 0
    services.reload.return_value = case != "rejected"
    if case == "repaired unit":
        machine.write(f"{UNITS}/{BALANCER}", "changed")
    if case == "interrupted":
        machine.write("/var/lib/nodebake/restart", "")
    assert machine.install(machine.artifact("b" if case == "new payload" else "a", {**files, KEY: "new"})) == 0
    assert (BALANCER in restarted(services)) == is_restarted
    assert is_restarted or services.reload.call_args.args == (BALANCER,)


PROXY = "kube-proxy.service"
PROXY_CONFIG = "/etc/kubernetes/kube-proxy.yaml"


def with_settings(machine: Machine, proxy: str, key: str = "key a") -> Artifact:
    """Return an artifact with the payload a, and a second unit whose configuration is a setting."""
    node = {
        f"{UNITS}/{PROXY}": f"ExecStart=kube-proxy --config={PROXY_CONFIG}",
        f"{WANTS}/{PROXY}": "link",
        PROXY_CONFIG: proxy,
        paths.SETTINGS: f"{proxy} {PROXY_CONFIG}\n",
        KEY: key,
    }
    return machine.artifact("a", node)


def test_a_check_names_the_units_that_the_installation_restarts(machine: Machine, services: Mock) -> None:
    machine.install(with_settings(machine, "old"))
    assert restarted(services) == [], "a new machine only starts its units"
    artifact = with_settings(machine, "new")
    result = machine.path("/run/result")
    assert cli.main(["install", "--reason=update", f"--result={result}", str(artifact.folder), "--check"]) == 0
    planned = json.loads(result.read_text())["impact"]
    assert machine.install(with_settings(machine, "new")) == 0
    assert planned["restarted"] == restarted(services) == [PROXY]
    assert services.prepare_system.call_args.args[0].restarted == (PROXY,)


@pytest.mark.parametrize(
    ("release", "changed", "is_data"),
    [
        ("a", "/etc/nodebake/objects/10-cluster.yaml", True),
        ("b", "/etc/nodebake/objects/10-cluster.yaml", False),
        ("a", "/etc/kubernetes/pki/node.key", False),
        ("a", "/etc/systemd/system/of-a-timer.service", False),
    ],
)
def test_only_an_update_of_data_spares_the_payload_and_systemd(
    machine: Machine, services: Mock, release: str, changed: str, is_data: bool
) -> None:
    machine.install(machine.artifact("a", {changed: "old"}))
    update = machine.artifact(release, {changed: "new"})
    parts = list(update.payload.parts)
    os.utime(machine.path(paths.INSTALLED), (0, 0))
    assert changes.parts_to_verify(machine.system, update) == parts, "all were written since the installation"
    os.utime(machine.path(paths.INSTALLED), (0, 2**32))
    assert changes.parts_to_verify(machine.system, update) == ([] if is_data else parts)
    assert machine.install(update, Reason.UPDATE) == 0
    assert services.prepare_system.call_args.kwargs["reload_units"] != is_data
    assert services.wait_until_healthy.call_count == 2


def test_an_update_of_data_reloads_a_unit_that_it_repairs(machine: Machine, services: Mock) -> None:
    machine.install(machine.artifact("a"))
    machine.write(f"{UNITS}/only-a.service", "edited")
    assert machine.install(machine.artifact("a", {"/etc/nodebake/objects/a.yaml": ""}), Reason.UPDATE) == 0
    assert services.prepare_system.call_args.args[0].is_empty
    assert services.prepare_system.call_args.kwargs["reload_units"]


@pytest.mark.parametrize(("runc", "needs_drain"), [("v1.5.1", False), ("v1.5.2", True)])
def test_a_new_runc_needs_a_drain(machine: Machine, runc: str, needs_drain: bool) -> None:
    versions = {"kubernetes": "v1.37.1", "runc": "v1.5.1"}
    machine.install(machine.artifact("a", {paths.VERSIONS: json.dumps(versions)}))
    artifact = machine.artifact("b", {paths.VERSIONS: json.dumps({**versions, "runc": runc})})
    assert changes.impact_of(machine.system, artifact).needs_drain == needs_drain


def test_a_restart_is_not_lost_in_an_interruption(machine: Machine, services: Mock) -> None:
    """Once the files are replaced, they no longer show what has changed."""
    machine.install(with_settings(machine, "old"))
    services.prepare_system.side_effect = Killed
    with pytest.raises(Killed):
        machine.install(with_settings(machine, "new"))
    services.prepare_system.side_effect = None
    assert machine.install(with_settings(machine, "new", "another key")) == 0
    assert restarted(services) == [PROXY, "kubelet.service"]


def test_a_setting_can_be_rolled_back_without_a_new_payload(machine: Machine, services: Mock) -> None:
    machine.install(with_settings(machine, "old"))
    old_version = rollback.installed_version(machine.system)
    machine.install(with_settings(machine, "new"))
    new_version = rollback.installed_version(machine.system)
    machine.install(with_settings(machine, "new", "renewed key"))
    assert rollback.installed_version(machine.system) == new_version != old_version
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert (machine.path(PROXY_CONFIG).read_text(), machine.path(KEY).read_text()) == ("old", "renewed key")
    assert restarted(services) == [PROXY] and rollback.installed_version(machine.system) == old_version


@pytest.mark.parametrize("keeps_key", [True, False])
def test_a_rollback_needs_the_key_of_the_previous_api_server(
    machine: Machine, capsys: pytest.CaptureFixture[str], keeps_key: bool
) -> None:
    key = f"{paths.API_SNI}.key"
    public: Files = {paths.SETTINGS_PART: PartDescription({key: "publicCertificate"}).encode().decode(), key: "secret"}
    assert machine.install(machine.artifact("a", public)) == 0
    assert machine.install(machine.artifact("b", public if keeps_key else {})) == 0
    cli.main(["install", "--reason=rollback"])
    assert machine.release == ("a" if keeps_key else "b")
    assert ("publicCertificate" in capsys.readouterr().err) != keeps_key


def test_an_unchanged_machine_is_left_alone(machine: Machine, services: Mock) -> None:
    """Only the copy of the secrets is removed."""
    machine.install(machine.artifact("a"))
    services.reset_mock()
    media = machine.path("/media")
    machine.write("/media/node.tar", "secret")
    artifact = machine.artifact("a")
    (artifact.folder / "media").write_text(f"{media}\n")
    assert machine.install(artifact) == 0
    assert services.mock_calls == [] and not list(media.iterdir()) and not artifact.folder.exists()


@pytest.mark.parametrize(("latency_ms", "is_slow"), [("20.00", True), ("0.00", False)])
def test_a_slow_disk_of_etcd_causes_only_a_warning(
    machine: Machine, capsys: pytest.CaptureFixture[str], latency_ms: str, is_slow: bool
) -> None:
    machine.write(paths.ETCD_DISK_LATENCY, latency_ms)
    assert machine.install(machine.artifact("a", {f"{WANTS}/etcd.service": ""})) == 0
    assert ("first-boot: WARNING: etcd's disk is slow: a synchronous write" in capsys.readouterr().err) == is_slow


# ---- rollback


def denials(value: str) -> str:
    return f"NODE_NAME=worker-1\nROLE=worker\nSWAP=refuse\nCLUSTER_NAME=demo\nAPISERVER_AUTHORIZATION={value}\n"


def test_rollback_returns_the_payload_and_keeps_the_newest_credentials(machine: Machine) -> None:
    extra = "/etc/kubernetes/kubelet.conf.d/10-node.conf"
    machine.install(machine.artifact("a", {ENVIRONMENT: denials("none") + "OLD=1\n", extra: "a"}))
    machine.install(machine.artifact("b", {ENVIRONMENT: denials("'--stolen=\\1'"), extra: "b"}))
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert machine.release == machine.path(CONFIG).read_text() == machine.path(extra).read_text() == "a"
    assert machine.path(KEY).read_text() == "key b" and machine.path(KEY).stat().st_mode & 0o777 == 0o600
    assert machine.path(ENVIRONMENT).read_text() == denials("'--stolen=\\1'")
    assert machine.path(f"{UNITS}/only-a.service").exists() and not machine.path(f"{UNITS}/only-b.service").exists()
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert machine.release == machine.path(extra).read_text() == "b", "the second time goes forward"
    assert machine.path(ENVIRONMENT).read_text() == denials("'--stolen=\\1'")


def test_rollback_during_an_installation_returns_to_the_last_healthy_payload(machine: Machine, services: Mock) -> None:
    """For example because the new payload never becomes healthy."""
    machine.install(machine.artifact("a"))
    services.wait_until_healthy.side_effect = Killed
    with pytest.raises(Killed):
        machine.install(machine.artifact("b"))
    services.wait_until_healthy.side_effect = None
    assert machine.release == "b" and not machine.is_installed
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert machine.release == "a" and machine.is_installed


def test_an_interrupted_rollback_can_be_repeated(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Before it is committed, the previous payload stays known. Afterwards, an attached ISO does not replace it."""
    machine.install(machine.artifact("a"))
    machine.install(machine.artifact("b"))
    for module, step, is_committed in ((generation_store, "commit", False), (write_files, "write_all", True)):
        with monkeypatch.context() as patch, pytest.raises(Killed):
            patch.setattr(module, step, Mock(side_effect=Killed))
            cli.main(["install", "--reason=rollback"])
        assert machine.path(PENDING_ARTIFACT).is_symlink() == is_committed and machine.release == "b"
    assert cli.main(["install", "--reason=rollback"]) == 0 and machine.release == "a"


def test_rollback_keeps_the_keys_of_an_interrupted_update(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    for release in "ab":
        machine.install(machine.artifact(release))
    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(machine_settings, "save_originals", Mock(side_effect=Killed))
        machine.install(machine.artifact("c"))
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert (machine.release, machine.path(KEY).read_text()) == ("b", "key c")


def test_rollback_skips_a_renewal(machine: Machine) -> None:
    for release, token in ("a1", "b2", "b3"):
        machine.install(machine.artifact(release, {paths.BOOTSTRAP_KUBECONFIG: token}))
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert (machine.release, machine.path(paths.BOOTSTRAP_KUBECONFIG).read_text()) == ("a", "3")


@pytest.mark.parametrize("name", [paths.INSTALLED_FILES, ETCD_DATA_OWNER])
def test_damaged_records_do_not_prevent_an_update(machine: Machine, name: str) -> None:
    etcd = {f"{WANTS}/etcd.service": ""}
    machine.install(machine.artifact("a", etcd))
    machine.write("/var/lib/etcd/member/data", "")
    machine.write(name, "\0\0\n\n/\n")
    assert machine.install(machine.artifact("b", etcd)) == 0 and "\0" not in machine.path(name).read_text()


def test_rollback_needs_a_previous_payload(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    first = machine.artifact("a")
    machine.install(first)
    assert cli.main(["install", "--reason=rollback"]) == 66 and "no previous payload" in capsys.readouterr().err
    machine.install(machine.artifact("b"))
    layer = first.payload.layers[-1]
    shutil.rmtree(machine.path(mount_point(layer)))
    blobs.path(machine.system, layer).unlink()
    assert cli.main(["install", "--reason=rollback"]) == 74
    assert f"cannot mount {layer.name}" in capsys.readouterr().err and machine.release == "b"


def test_a_machine_with_a_missing_file_can_get_another_artifact(machine: Machine) -> None:
    machine.install(machine.artifact("a"))
    machine.path(ENVIRONMENT).unlink()
    assert machine.install(machine.artifact("b")) == 0 and machine.release == "b"
