"""Set the clock from the cluster's time servers. The installer uses the network for nothing else."""

from __future__ import annotations

import json
from copy import deepcopy
from pathlib import Path

from nodebake.installer.programs import reported_as, run
from nodebake.protocol.artifacts.installer_settings import Settings
from nodebake.protocol.machine.choices import Choices


def start_synchronizing(settings: Settings, choices: Choices) -> None:
    """Start the machine's network and systemd-timesyncd, unless they run with these settings.

    Raises:
        AgentError: A service does not start.
    """
    network = deepcopy(settings.network)
    for ethernet in network.get("ethernets", {}).values():
        ethernet.pop("set-name", None)  # udev has already named the interfaces
    files = choices.files() | {
        "etc/netplan/installer.yaml": json.dumps({"network": network}).encode(),
        "etc/resolv.conf": b"nameserver 127.0.0.53\n",
        "etc/systemd/resolved.conf": b"[Resolve]\nLLMNR=no\nMulticastDNS=no\n",
        "etc/systemd/timesyncd.conf": f"[Time]\nNTP={' '.join(settings.ntp)}\nConnectionRetrySec=5\n".encode(),
    }
    contents = {Path("/", name): content for name, content in files.items()}
    if all(path.exists() and path.read_bytes() == content for path, content in contents.items()):
        return
    with reported_as("cannot query the time servers", "set the clock in the firmware setup, in UTC"):
        for path, content in contents.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        run("systemd-sysusers")
        run("/usr/libexec/netplan/generate")
        run("systemctl", "restart", "systemd-networkd", "systemd-resolved", "systemd-timesyncd")
