"""The operator's files for machines: their text, their mode, and the checks that need no program of the machines."""

import shlex
import subprocess

import pytest

from nodebake.builder.checks import references
from nodebake.builder.checks.machine_files import added
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.builder.util.errors import BakeError
from tests.support import samples
from tests.support.builder.cluster_files import errors, load
from tests.support.machines.machine_files import copy_overlays, findings, with_files

TUNE = "/usr/local/bin/tune"
UNIT = "/etc/systemd/system/tune.service"
DROP_IN = "/etc/containerd/conf.d/a.toml"


def shipped(folder, path, data):
    [file] = load(folder, with_files(folder, {path: data})).node("w1").system.files
    return file


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("path", [UNIT, DROP_IN, "/etc/sudoers.d/a", "/etc/default/a", "/etc/hosts", "/opt/a/a.env"])
def test_configuration_from_windows_gives_the_same_file(tmp_path, path, encoding):
    data = "# é\r\na = 1\r\n".encode(encoding)
    assert shipped(tmp_path, path, data).data == "# é\na = 1\n".encode()


@pytest.mark.parametrize(
    ("path", "data"),
    [
        ("/etc/vendor/license.lic", b"\xef\xbb\xbfsigned\r\n"),
        ("/etc/ssh/revoked", b"SSHKRL\n\0\r\n"),
        ("/etc/a.conf", b"# \xe9\n"),
        ("/opt/installer", b"#!/bin/sh\nexit\n\0\r\n"),
    ],
)
def test_other_files_stay_as_they_are(tmp_path, path, data):
    assert shipped(tmp_path, path, data).data == data


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"#!/bin/sh\r\ntrue\r\n", "tune:1: cannot run this script on Linux: its line ends are CRLF"),
        (b"#!/bin/sh\ntrue\ntrue\r\n", "tune:3: cannot run this script on Linux: its line ends are CRLF"),
        (b"#!/usr/bin/env python3\r\n", "CRLF"),
        (b"#!/bin/sh\rtrue\r", "its line ends are CR,"),
    ],
)
def test_a_script_needs_lf_and_then_starts(tmp_path, data, message):
    text = with_files(tmp_path, {TUNE: data})
    [(line, _, problem, remedy)] = errors(tmp_path, text)
    assert line == 8 and message in problem
    subprocess.run(shlex.split(remedy.partition("run: ")[2]), check=True)
    [file] = load(tmp_path, text).node("w1").system.files
    assert file.mode == 0o755 and b"\r" not in file.data


@pytest.mark.parametrize(
    ("path", "data", "message"),
    [
        (TUNE, "#!/bin/sh\n".encode("utf-8-sig"), "byte order mark"),
        (TUNE, "#!/bin/sh\r\n".encode("utf-16"), "byte order mark"),
        (UNIT, "[Unit]\r\nDescription=é\r\n".encode("cp1252"), "tune.service:2:13: "),
    ],
)
def test_an_encoding_that_cannot_work_is_refused(tmp_path, path, data, message):
    [(_, _, problem, _)] = errors(tmp_path, with_files(tmp_path, {path: data}))
    assert message in problem


def test_a_comment_may_be_in_a_code_page_of_windows(tmp_path):
    text = with_files(tmp_path, {UNIT: "# Müller\r\n[Unit]\r\n".encode("cp1252")})
    [file] = load(tmp_path, text).node("w1").system.files
    assert file.data == "# Müller\n[Unit]\n".encode("cp1252")


@pytest.mark.parametrize("path", ["/etc/sudoers.d/a.conf", "/etc/udev/rules.d/a.rules.txt", f"{UNIT}.d/override"])
def test_a_name_that_its_program_ignores_gives_a_warning(tmp_path, path):
    assert f"ignored-file:{path}" in [item.name for item in load(tmp_path, with_files(tmp_path, {path: b""})).warnings]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({DROP_IN: b"\xef\xbb\xbfversion = 3\r\n[debug\r\n"}, "a.toml:2: cannot parse this TOML file"),
        ({DROP_IN: b"a = 1\nb = ["}, "a.toml:2: cannot parse this TOML file"),
        ({"/var/lib/kubelet/seccomp/a.json": b'{\n"a": 1\n"b": 2}'}, "a.json:3: cannot parse this JSON file"),
        ({"/var/lib/kubelet/seccomp/a.json": b"[" * 100_000}, "a.json: cannot parse this file"),
        ({"/etc/cdi/a.yaml": b"a: 1\n\tb: 2\n"}, "a.yaml:2: cannot parse this YAML file"),
        ({TUNE: b"#!/bin/sh\ntrue\nif true; then\n"}, "tune:3: cannot parse this shell script"),
        ({TUNE: b"true\n", UNIT: b"[Service]\nExecStartPre=-tune a\n"}, "tune:1: tune.service cannot start"),
    ],
)
def test_a_mistake_has_its_file_and_line(tmp_path, files, expected):
    [finding] = findings(tmp_path, with_files(tmp_path, files))
    assert finding.startswith(f"{tmp_path}/{expected}")


@pytest.mark.slow
def test_a_unit_needs_the_permission_to_start_a_script(tmp_path):
    text = with_files(tmp_path, {TUNE: b"#!/bin/sh\n", UNIT: f"[Service]\nExecStart={TUNE}\n".encode()})
    assert findings(tmp_path, text) == []
    [finding] = findings(tmp_path, text.replace('"source": "tune"', '"source": "tune", "permissions": "0644"'))
    assert f'tune.service cannot start {TUNE}: its permissions are "0644"' in finding


@pytest.mark.slow
def test_files_in_overlays_are_treated_alike(tmp_path, monkeypatch):
    root = copy_overlays(tmp_path, monkeypatch)
    assert added.samples(samples.ha()) == []
    (root / "kubelet/etc/containerd/conf.d").mkdir()
    (root / f"kubelet{DROP_IN}").write_bytes("version = 3\r\n[debug\r\n".encode("utf-16"))
    (root / f"common{TUNE}").write_bytes(b"#!/bin/sh\n")
    [finding] = findings(tmp_path, with_files(tmp_path, {}))
    assert finding.startswith(f"{root}/kubelet{DROP_IN}:2: cannot parse")
    files = {file.path: file for file in overlays.payload(samples.ha(), "worker")}
    assert files[TUNE].mode == 0o755 and files[DROP_IN].data == b"version = 3\n[debug\n"
    (root / f"common{TUNE}").write_bytes(b"#!/bin/sh\r\n")
    with pytest.raises(BakeError, match=r"tune:1: .*CRLF"):
        overlays.payload(samples.ha(), "worker")


def test_the_closure_check_parses_an_edited_template():
    [requirement] = references.requirements_of(File("/etc/containerd/config.toml", data=b"\n[a\n"), samples.ha())
    assert requirement.where == "/etc/containerd/config.toml:2" and not requirement.any_of
