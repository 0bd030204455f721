"""Test how the redactor learns this machine's secrets."""

import base64
import hashlib
import json
from pathlib import Path

import pytest
from pyrage import x25519

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.status.diagnostics.redact import REDACTED, Redactor
from nodebake.builder.artifacts import charts
from nodebake.builder.checks import secret_placement
from nodebake.builder.credentials import pki
from nodebake.builder.util import compact_json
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


@pytest.mark.parametrize("password", ["correct-horse-battery", "wJalrXUtnFEMI/K7MDENG+bPxRfi", "p@ss w0rd!"])
@pytest.mark.parametrize("template", ["PW={}", "DB_PW={}=", "/srv/{}/data", "-p{}", "user_{}_1", "a={0} b={0}{0}"])
def test_a_known_password_is_removed_inside_a_longer_word(password, template) -> None:
    assert Redactor([password]).redact(template.format(password)) == template.format(REDACTED)


@pytest.mark.parametrize("password", ["Tr0ub&4dor3xyz", "correct horse battery", "first;second", "first@second"])
@pytest.mark.parametrize("template", ["password={} next", "--password {} next", "https://user:{}@registry.example"])
def test_no_end_of_a_known_password_stays(password: str, template: str) -> None:
    assert Redactor([password]).redact(template.format(password)) == Redactor().redact(template.format("unknown"))


def test_age_keys_are_removed_in_each_form(tmp_path: Path) -> None:
    system = System(tmp_path)
    unknown = str(x25519.Identity.generate())
    assert Redactor().redact(f"read {unknown} from a file") == f"read {REDACTED} from a file"
    for prefix in ("", "#", "##"):
        assert Redactor().redact(base64.b64encode(f"{prefix}{unknown}".encode()).decode()) == REDACTED
    for path in (paths.ETCD_BACKUP_KEY, paths.RETIRED_BACKUP_KEYS, paths.UPDATE_KEY, paths.WORKERS_KEY):
        key = str(x25519.Identity.generate())
        write_atomic(system.path(path), f"# a comment\n{key}\n")
        assert Redactor.for_machine(system).redact(key.removeprefix("AGE-SECRET-KEY-")) == REDACTED


def test_the_recovery_key_and_password_hashes_are_removed(tmp_path: Path) -> None:
    system = System(tmp_path)
    write_atomic(system.path(paths.RECOVERY_KEY), "cbdefghi-jklnrtuv-cbdefghi\n")
    text = "cbdefghi-jklnrtuv-cbdefghi operator:$6$example$0Z3S4zIwmuPw.BivbmB.CpKPrP7J8b9XLhZh9YCnerVl:1"
    assert Redactor.for_machine(system).redact(text) == f"{REDACTED} operator:{REDACTED}:1"


def test_the_redactor_reads_each_file_in_which_the_build_may_place_a_secret(tmp_path: Path) -> None:
    system = System(tmp_path)
    locations = {location.path for kind in secret_placement.TABLE for location in kind.locations}
    values = {path: hashlib.sha256(path.encode()).hexdigest() for path in locations}
    for path, value in values.items():
        write_atomic(system.path(path), f"token: {value}\n")
    redactor = Redactor.for_machine(system)
    assert [path for path, value in values.items() if redactor.redact(value) != REDACTED] == []


def test_the_operators_passwords_in_helm_values_and_secrets_are_removed(tmp_path: Path) -> None:
    system = System(tmp_path)
    values = 'auth:\n  password: plain-word\n  adminPassword: "quoted word"\n  user: postgres\n'
    write_atomic(system.path(charts.RELEASES), json.dumps({"shop/db": {"values": values}}))
    data = {"DB_PASSWORD": "encoded; word\n", "user": "postgres", "app.conf": "token = in-a-file\n"}
    secret = {"kind": "Secret", "data": {key: base64.b64encode(text.encode()).decode() for key, text in data.items()}}
    write_atomic(system.path("/etc/nodebake/objects/10-cluster.yaml"), compact_json.json_list([secret]).decode())
    passwords = ("plain-word", "quoted word", "encoded; word", "in-a-file")
    text = Redactor.for_machine(system).redact(" ".join(f"PW={password}" for password in passwords) + " postgres")
    assert text == f"PW={REDACTED} " * 4 + "postgres"
