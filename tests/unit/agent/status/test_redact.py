"""Test how the redactor learns this machine's secrets."""

from __future__ import annotations

import base64
import json
from pathlib import Path

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.status.redact import REDACTED, Redactor
from nodebake.builder.credentials import pki
from nodebake.protocol import paths


def test_a_damaged_registry_login_does_not_hide_the_other_logins(tmp_path: Path) -> None:
    damaged = "dXNlcjpwYXNzd29yZ"
    logins = {"a": {"auth": damaged}, "b": {"auth": base64.b64encode(b"user:correct-horse").decode()}}
    file = tmp_path / "var/lib/kubelet/config.json"
    file.parent.mkdir(parents=True)
    file.write_text(json.dumps({"auths": logins}))
    assert Redactor.for_machine(System(tmp_path)).redact(f"{damaged} correct-horse") == f"{REDACTED} {REDACTED}"


def test_a_single_line_of_the_machine_certificates_key_is_removed(tmp_path: Path) -> None:
    system = System(tmp_path)
    key = pki.p256_key(b"any number").decode()
    write_atomic(system.path(paths.MACHINE_CERTIFICATE), key)
    assert Redactor.for_machine(system).redact(key.splitlines()[2]) == REDACTED
