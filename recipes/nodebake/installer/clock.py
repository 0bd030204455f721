"""Set the clock from the cluster's time servers. The installer takes the machine's address for nothing else."""

from __future__ import annotations

from pathlib import Path

from nodebake.installer import network
from nodebake.installer.programs import reported_as
from nodebake.protocol.artifacts.installer_settings import Settings
from nodebake.protocol.machine.choices import Choices


def start_synchronizing(settings: Settings, choices: Choices) -> None:
    """Start the machine's network and systemd-timesyncd, unless they run with these settings.

    Raises:
        AgentError: A service does not start.
    """
    files = network.netplan_files(settings.network, choices) | {
        "etc/resolv.conf": b"nameserver 127.0.0.53\n",
        "etc/systemd/resolved.conf": b"[Resolve]\nLLMNR=no\nMulticastDNS=no\n",
        "etc/systemd/timesyncd.conf": f"[Time]\nNTP={' '.join(settings.ntp)}\nConnectionRetrySec=5\n".encode(),
    }
    contents = {Path("/", name): content for name, content in files.items()}
    if all(path.exists() and path.read_bytes() == content for path, content in contents.items()):
        return
    with reported_as("cannot query the time servers", "set the clock in the firmware setup, in UTC"):
        network.start(files, "systemd-resolved", "systemd-timesyncd")
