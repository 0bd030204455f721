"""Test that `nodebake apply` and `nodebake rollback` compare the versions of Kubernetes and etcd."""

import json
import shutil
from pathlib import Path

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.install import main
from nodebake.agent.install.artifact import Artifact
from nodebake.protocol import paths
from nodebake.protocol.exit_codes import ExitCode
from tests.support.machines.machine import Machine, without_host


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    """A control plane with Kubernetes 1.36 and etcd 3.6. Its etcd is down."""
    without_host(monkeypatch)
    machine = Machine(tmp_path / "machine")
    monkeypatch.setattr(main, "System", lambda: machine.system)
    monkeypatch.setattr("nodebake.agent.etcd.client.metrics", lambda: "")
    assert machine.install(artifact(machine, "a", "v1.36.1", "v3.6.5")) == 0
    machine.write(f"{paths.ETCD_MEMBER_DATA}/snap/db", "")
    return machine


def artifact(machine: Machine, release: str, kubernetes: str, etcd: str) -> Artifact:
    settings = "NODE_NAME=worker-1\nROLE=control-plane\nSWAP=refuse\nCLUSTER_NAME=demo\n"
    identity = json.dumps({"clusterId": "c", "node": "worker-1", "role": "control-plane", "release": release})
    versions = json.dumps({"kubernetes": kubernetes, "etcd": etcd})
    return machine.artifact(release, {paths.NODE_ENV: settings, paths.NODE_JSON: identity}, {paths.VERSIONS: versions})


@pytest.mark.parametrize(
    ("kubernetes", "etcd"), [("v1.35.9", "v3.6.5"), ("v1.38.0", "v3.6.5"), ("v1.36.1", "v3.5.9"), ("v1.36.1", "v3.8.0")]
)
def test_an_older_or_a_skipped_minor_version_is_refused(machine: Machine, kubernetes: str, etcd: str) -> None:
    assert machine.install(artifact(machine, "b", kubernetes, etcd)) == ExitCode.UNSAFE_VERSION
    assert machine.release == "a" and machine.is_installed


@pytest.mark.parametrize(("kubernetes", "etcd"), [("v1.37.0", "v3.6.5"), ("v1.36.1", "v3.7.0")])
def test_a_rollback_across_a_minor_version_needs_force(machine: Machine, kubernetes: str, etcd: str) -> None:
    assert machine.install(artifact(machine, "b", kubernetes, etcd)) == 0
    assert cli.main(["install", "--reason=rollback"]) == ExitCode.UNSAFE_VERSION
    assert machine.release == "b" and not machine.path(f"{paths.FIRST_BOOT_RUNTIME}/stage").exists()
    assert cli.main(["install", "--reason=rollback", "--force"]) == 0
    assert machine.release == "a"


def test_a_control_plane_that_still_emulates_the_old_version_is_rolled_back(machine: Machine) -> None:
    assert machine.install(artifact(machine, "b", "v1.37.0", "v3.6.4")) == 0
    machine.write(paths.EMULATION, "EMULATION=--emulated-version=1.36\n")
    assert cli.main(["install", "--reason=rollback"]) == 0


def test_a_control_plane_that_has_never_served_may_skip_minor_versions(machine: Machine) -> None:
    machine.path(paths.INSTALLED).unlink()
    assert machine.install(artifact(machine, "b", "v1.38.0", "v3.6.5")) == 0


def test_a_member_without_data_may_skip_versions_of_etcd(machine: Machine) -> None:
    shutil.rmtree(machine.path(paths.ETCD_MEMBER_DATA))
    machine.write(f"{paths.ETCD_MEMBER_DATA}/record.json", "{}")
    assert machine.install(artifact(machine, "b", "v1.36.1", "v3.8.0")) == 0
