"""Run the agent from its folder: `/opt/nodebake/current/bin/python3.13 -BI /opt/nodebake/current/agent COMMAND`.

PROGRAMS are for systemd units. All other commands are for administrators, see cli/.
"""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path

# Command -> module. Only this module is imported, because units start often.
PROGRAMS = {
    "controller": "controller.main",
    "follow-updates": "update.follower",
    "heal-etcd": "etcd.member.heal",
    "install": "install.main",  # for first-boot
    "keep-audit": "helpers.copy_audit_log",
    "policy-token": "helpers.policy_token",
    "serve": "content.main",
    "sign-kubelet": "helpers.sign_kubelet",
    "start-etcd": "etcd.member.start",
    "switch": "update.switch",
    "wait-for-api": "helpers.wait_for_api",
}

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)  # so that `agent` is found there as a package
    import_module("agent.host.log").configure()
    words = sys.argv[1:]
    module = PROGRAMS.get(words[0]) if words else None
    sys.exit(
        import_module(f"agent.{module}").main(words[1:]) if module else import_module("agent.cli.main").main(words)
    )
