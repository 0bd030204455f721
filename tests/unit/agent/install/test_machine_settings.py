"""Install, change, remove and roll back the settings of a machine, from the build host's files."""

import ssl
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.install.artifact import Artifact
from nodebake.builder.model.machine import MachineSettings, OperatorFile
from nodebake.builder.render.machine import settings_files
from nodebake.protocol.machine import restarts
from tests.support.machines.machine import Machine

MINE = "/etc/mine"  # the operating system has this file
PARAMETER = "/proc/sys/vm/swappiness"


def artifact(machine: Machine, settings: MachineSettings | None = None) -> Artifact:
    """Return an artifact that differs from the others only in its settings."""
    files = settings_files(settings, runs_kubelet=True, runs_api_server=False) if settings else ()
    return machine.artifact("a", {file.path: (file.data or b"").decode() for file in files})


def with_file(text: str, *restart: str) -> MachineSettings:
    return MachineSettings(files=(OperatorFile(MINE, text.encode(), restart=restart),))


def test_a_file_is_changed_rolled_back_and_removed(machine: Machine, services: Mock) -> None:
    assert machine.install(artifact(machine, with_file("one"))) == 0
    assert machine.install(artifact(machine, with_file("two", "cron.service"))) == 0
    assert machine.path(MINE).read_text() == "two"
    services.restart_if_running.assert_called_with(["cron.service"])
    assert services.start.call_args.kwargs["restarted"] == ["cron.service"], "the kubelet keeps running"
    assert cli.main(["install", "--reason=rollback", "--force"]) == 0
    assert machine.path(MINE).read_text() == "one"
    assert machine.install(artifact(machine)) == 0
    assert machine.path(MINE).read_text() == "kept"


def test_a_rollback_removes_a_new_file(machine: Machine, services: Mock) -> None:
    machine.install(artifact(machine))
    machine.install(artifact(machine, with_file("two", "kubelet.service")))
    assert cli.main(["install", "--reason=rollback", "--force"]) == 0
    assert machine.path(MINE).read_text() == "kept"
    assert services.start.call_args.kwargs["restarted"] == ["kubelet.service"]


def test_a_removed_sysctl_gets_its_earlier_value(
    machine: Machine, services: Mock, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.write(PARAMETER, "60\n")
    for value in ("1", "2"):
        settings = MachineSettings(sysctls=(("vm.no_such_name", value), ("vm.swappiness", value)))
        machine.install(artifact(machine, settings))
        machine.write(PARAMETER, value)  # as systemd-sysctl does
    assert services.prepare_system.call_args.args[0].restarted == ("systemd-sysctl.service",)
    assert "the kernel has no parameter vm.no_such_name" in capsys.readouterr().err
    machine.install(artifact(machine))
    assert machine.path(PARAMETER).read_text() == "60\n"


def test_the_value_of_a_trial_is_not_restored_later(machine: Machine) -> None:
    parameter = "/proc/sys/kernel/softlockup_panic"
    machine.write(parameter, "1\n")
    machine.write("/proc/cmdline", "nodebake.slot=b nodebake.trial=600 softlockup_panic=1\n")
    machine.install(artifact(machine, MachineSettings(sysctls=(("kernel.softlockup_panic", "1"),))))
    machine.install(artifact(machine))
    assert machine.path(parameter).read_text() == "0"


def test_a_missing_kernel_module_is_refused(machine: Machine) -> None:
    assert machine.install(artifact(machine, MachineSettings(kernel_modules=("nvme_tcp",)))) == 94
    machine.write("/lib/modules/6.12/modules.builtin", "kernel/drivers/nvme/host/nvme-tcp.ko\n")
    assert machine.install(artifact(machine, MachineSettings(kernel_modules=("nvme_tcp",)))) == 0


@pytest.mark.long
@pytest.mark.needs("update-ca-certificates", "openssl")
def test_the_system_trusts_a_ca_until_it_is_removed(machine: Machine, tmp_path: Path) -> None:
    request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=corp -keyout"
    pem = subprocess.run([*request.split(), tmp_path / "key"], check=True, capture_output=True).stdout
    machine.path("/etc/ssl/certs").mkdir(parents=True)

    def is_trusted() -> bool:
        context = ssl.create_default_context(cafile=machine.path("/etc/ssl/certs/ca-certificates.crt"))
        return ssl.PEM_cert_to_DER_cert(pem.decode()) in context.get_ca_certs(binary_form=True)

    assert machine.install(artifact(machine, MachineSettings(trusted_cas=(pem,)))) == 0
    assert is_trusted()
    assert machine.install(artifact(machine)) == 0
    assert not is_trusted()


def test_the_plan_names_the_units_that_start_restart_and_stop() -> None:
    def plan(*states: MachineSettings) -> str:
        before, after = (
            {
                file.path: restarts.Content((file.data or b"").decode())
                for file in settings_files(settings, runs_kubelet=True, runs_api_server=False)
            }
            for settings in states
        )
        return restarts.impact(before, after).describe()

    def with_drop_in(text: bytes) -> MachineSettings:
        drop_in = OperatorFile("/etc/systemd/system/a@.service.d/site.conf", text)
        return MachineSettings(files=(drop_in,), units=("a@1.service", "b.timer"))

    assert plan(MachineSettings(), with_drop_in(b"1")) == "restarts a@1, b.timer"
    assert plan(with_drop_in(b"1"), with_drop_in(b"2")) == "restarts a@1"
    assert plan(with_drop_in(b"2"), MachineSettings()) == "restarts nothing; stops a@1, b.timer"
