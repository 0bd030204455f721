"""Check that containerd confines containers with AppArmor."""

from __future__ import annotations

from ..host.system import System

_ENABLED = "/sys/module/apparmor/parameters/enabled"
_PARSER = "/usr/sbin/apparmor_parser"
_INSTALL = "on Debian: apt install apparmor; then systemctl restart containerd kubelet"


def warning(system: System) -> str | None:
    """Return why new containers are not confined, or None. The tests are those of containerd 2.3 (pkg/apparmor).

    A machine that is itself a container, as in the lab, uses the kernel of its host. It gets no warning.
    """
    if system.exists("/run/systemd/container"):
        return None
    if not (system.text(_ENABLED) or "").startswith("Y"):
        return (
            "AppArmor is off in the kernel, so containers run unconfined. Remove apparmor=, lsm= and security= "
            "from the kernel's command line, and restart"
        )
    if system.exists(_PARSER) is False:
        return f"{_PARSER} is missing, so containers run unconfined. Install it: {_INSTALL}"
    return None
