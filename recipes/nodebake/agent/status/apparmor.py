"""Check that containerd confines containers with AppArmor."""

from __future__ import annotations

from ..host.system import System

_ENABLED = "/sys/module/apparmor/parameters/enabled"
_PARSER = "/usr/sbin/apparmor_parser"


def is_enabled(system: System) -> bool:
    """Return whether AppArmor is on in the kernel."""
    return (system.text(_ENABLED) or "").startswith("Y")


def warnings(system: System) -> list[str]:
    """Return why new containers are not confined. The tests are those of containerd 2.3 (pkg/apparmor).

    A machine that is itself a container, as in the lab, uses the kernel of its host and gets no warning.
    """
    if system.exists("/run/systemd/container"):
        return []
    if not is_enabled(system):
        return [
            "AppArmor is disabled in the kernel, so containers run unconfined. Remove apparmor=, lsm= and security= "
            "from the kernel command line, and reboot this machine"
        ]
    if system.exists(_PARSER) is False:
        return [
            f"{_PARSER} is missing, so containers run unconfined. Install AppArmor on this machine."
            " On Debian: apt install apparmor && systemctl restart containerd kubelet"
        ]
    return []
