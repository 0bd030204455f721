import pytest

from nodebake.builder.clusterfile import kernel_args
from nodebake.builder.clusterfile.fields import Malformed


@pytest.mark.parametrize(
    ("argument", "reason"),
    [
        ("rd.luks=0", "mounts the system"),
        ("systemd.crash_action=freeze", "must not wait for an operator"),
        ("systemd.confirm_spawn", "would not start"),
        ("rd.break", "root shell"),
        ("rd.systemd.break=pre-mount", "root shell"),
        ("systemd.debug-shell=ttyS0", "root shell"),
        ("cloud-init=disabled", "the ISO"),
        ("modprobe.blacklist=nouveau,dm-crypt", "turns off"),
        ("module_blacklist=xfs", "turns off"),
        ("apparmor=0", "turns off"),
        ("lsm=lockdown,bpf", "turns off"),
    ],
)
def test_a_harmful_argument_is_refused(argument: str, reason: str) -> None:
    with pytest.raises(Malformed) as caught:
        kernel_args.parse(argument)
    assert reason in caught.value.problem


@pytest.mark.parametrize("argument", ["lsm=yama,apparmor,bpf", "apparmor=1", "rootdelay=5", "systemd.watchdog_sec=0"])
def test_a_similar_argument_is_accepted(argument: str) -> None:
    assert kernel_args.parse(argument) == argument
