"""Firewalls that break a cluster, and a way to follow the advice of `nodebake status`."""

from __future__ import annotations

import re

# Allows SSH, ping and answers, as a new server often does.
ONLY_SSH = """
table inet host-firewall {
    chain input {
        type filter hook input priority filter; policy drop
        iif lo accept
        ct state established,related accept
        ip protocol icmp accept
        tcp dport 22 accept
    }
    chain forward {
        type filter hook forward priority filter; policy drop
        ct state established,related accept
    }
}
"""


def remedies(problems: list[str]) -> str:
    """Return a shell script with the commands that some problems of `nodebake status` recommend."""
    return "\n".join(re.findall(r"as root on this machine: (.*?)\. (?:Then|See) ", "\n".join(problems)))
