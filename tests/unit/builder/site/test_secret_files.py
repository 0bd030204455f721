"""No secret gets into the operator's repository, or into the log of a pipeline."""

import json
import os
import subprocess
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pyrage
import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.commands import main
from nodebake.builder.credentials.encryption import Key
from nodebake.builder.site import secret_files
from nodebake.builder.util.errors import BakeError
from tests.support.applications.charts import package
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.sites import many_sites

REGISTRY = "registries: [{host: registry.example.internal, username: a, passwordFile: password, machinesPull: all}]\n"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def test_the_committed_digest_of_the_inputs_depends_on_the_stores_keys(tmp_path: Path) -> None:
    digests = set()
    for name in ("one", "other"):
        (tmp_path / name).mkdir()
        host = Host(tmp_path / name)
        host.build(host.file("ha.yaml"))
        digests.add(host.create_build(host.root / "ha.yaml").ownership.history().facts["contents"]["extraObjects"])
    assert len(digests) == 2


@pytest.mark.parametrize("is_repository", [False, True])
def test_a_password_file_that_git_does_not_ignore_gives_a_warning(host: Host, is_repository: bool) -> None:
    if is_repository:
        subprocess.run(["git", "init", "--quiet", str(host.root)], check=True)
    host.file("password", "hunter2\n")
    host.file(".gitignore", "/build/\n")
    build = host.create_build(host.file("ha.yaml", FILE + REGISTRY))
    [(_, warning, _)] = secret_files.warnings(build)
    assert "the password for registry.example.internal" in warning
    host.file(".gitignore", "/pass*\n")
    assert secret_files.warnings(build) == []


@pytest.mark.parametrize("is_repository", [False, True])
def test_git_runs_no_command_of_a_suppliers_repository(host: Host, is_repository: bool) -> None:
    if is_repository:
        subprocess.run(["git", "init", "--quiet", str(host.root)], check=True)
    vendor = host.root / "vendor"
    marker = host.root / "executed"
    subprocess.run(["git", "init", "--quiet", vendor], check=True)
    host.file("vendor/password", "hunter2\n")
    subprocess.run(["git", "-C", vendor, "add", "password"], check=True)
    subprocess.run(["git", "-C", vendor, "config", "core.fsmonitor", f"touch {marker} #"], check=True)
    host.file(".gitignore", "/build/\n")
    build = host.create_build(host.file("ha.yaml", FILE + REGISTRY.replace(": password", ": vendor/password")))
    assert len(secret_files.warnings(build)) == 1
    assert not marker.exists()


def test_encrypt_and_decrypt_say_what_must_not_be_committed(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.file(".gitignore", "/build/\n")
    key = host.file("key", f"{pyrage.x25519.Identity.generate()}\n")
    key.chmod(0o600)
    build = replace(host.create_build(host.file("ha.yaml")), key=Key(key))
    main.encrypt(build, [])
    assert f"git does not ignore {key}, which contains the key" in capsys.readouterr().err
    main.decrypt(build)
    assert "Do not commit until you have run doit encrypt" in capsys.readouterr().out


@pytest.mark.parametrize("name", [".gitignore", ".gitattributes"])
def test_a_folder_with_the_operators_files_for_git_is_not_a_store(host: Host, name: str) -> None:
    folder = host.root / "mine"
    folder.mkdir(mode=0o700)
    (folder / name).write_text("*.iso\n")
    file = host.file("ha.yaml")
    with pytest.raises(BakeError, match="lines that Nodebake did not write"):
        host.build(file, folder)
    with pytest.raises(BakeError, match="lines that Nodebake did not write"):
        main.encrypt(host.create_build(file, folder), [])
    assert {path.name: path.read_text() for path in folder.iterdir()} == {name: "*.iso\n"}


def test_an_error_in_a_secret_does_not_show_the_value(host: Host) -> None:
    fields = "stringData: {pin: !!int a73519}"
    host.file("secret.yaml", f"{{apiVersion: v1, kind: Secret, metadata: {{name: a}}, {fields}}}\n")
    with pytest.raises(BakeError) as caught:
        host.build(host.file("ha.yaml", f"{FILE}extraObjects: [secret.yaml]\n"))
    assert "does not match its tag" in str(caught.value) and "73519" not in str(caught.value)


def test_the_password_file_of_a_base_gives_a_warning_before_git_init(host: Host) -> None:
    host.file("password", "hunter2\n")
    host.file(".gitignore", "/build/\n")
    [file] = many_sites.write(host.root, REGISTRY, fra1="")
    assert len(secret_files.warnings(host.create_build(file))) == 1


@pytest.mark.parametrize(
    ("fields", "stops"), [("stringData: {password: hunter2}", True), ("data: {a: Yg==}", True), ("data: {}", False)]
)
def test_a_secrets_manifest_that_git_tracks_stops_the_build(host: Host, fields: str, stops: bool) -> None:
    subprocess.run(["git", "init", "--quiet", host.root], check=True)
    host.file("login.yaml", f"{{apiVersion: v1, kind: Secret, metadata: {{name: login}}, {fields}}}\n")
    host.file("names.yaml", "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}, data: {kind: Secret}}\n")
    subprocess.run(["git", "-C", host.root, "add", "login.yaml", "names.yaml"], check=True)
    build = host.create_build(host.file("ha.yaml", FILE + "extraObjects: [login.yaml, names.yaml]\n"))

    warnings = secret_files.warnings(build)

    assert [warning.name for warning in warnings if warning.stops] == ["secret-manifest-in-git:login.yaml"] * stops
    assert "hunter2" not in str(warnings)


@pytest.mark.parametrize(
    ("values", "stops"),
    [
        ("auth: {postgresPassword: hunter2}", True),
        ("a: 1\n---\nusers: [{name: a, password: 'hunter2'}]", True),
        ("auth: {password: '', usePassword: true, existingSecretPasswordKey: key, adminPassword: null}", False),
        ("{a: &a [1], b: [*a, *a]}  # password: hunter2", False),
    ],
)
def test_a_password_in_helm_values_stops_the_build_before_the_commit(host: Host, values: str, stops: bool) -> None:
    subprocess.run(["git", "init", "--quiet", host.root], check=True)
    host.file("values.yaml", values)
    package(host.root / "db.tgz")
    charts = "helmCharts: [{name: db, chart: db.tgz, valuesFile: values.yaml}]\n"
    build = host.create_build(host.file("ha.yaml", FILE + charts))

    warnings = secret_files.warnings(build)

    assert [warning.name for warning in warnings if warning.stops] == ["secret-manifest-in-git:values.yaml"] * stops
    assert "hunter2" not in str(warnings)
    host.file(".gitignore", "/values.yaml\n")
    assert secret_files.warnings(build) == []


def test_secrets_in_a_chart_directory_and_in_a_manifests_env_stop_the_build(host: Host) -> None:
    subprocess.run(["git", "init", "--quiet", host.root], check=True)
    (host.root / "db/templates").mkdir(parents=True)
    host.file("db/Chart.yaml", "{apiVersion: v2, name: db, version: 1.0.0}")
    host.file("db/values.yaml", "size: 1\npassword: hunter2")
    host.file("db/templates/login.yaml", "kind: Secret\nmetadata:\n  name: {{ .Release.Name }}\ndata: {a: hunter2}")
    container = "{name: a, image: a, env: [{name: DB_PASSWORD, value: hunter2}]}"
    host.file("pod.yaml", f"{{apiVersion: v1, kind: Pod, metadata: {{name: a}}, spec: {{containers: [{container}]}}}}")
    file = host.file("ha.yaml", FILE + "helmCharts: [{name: db, chart: db}]\nextraObjects: [pod.yaml]\n")

    stops = {warning.subject: warning.text for warning in secret_files.warnings(host.create_build(file))}

    assert stops.keys() == {"login.yaml", "pod.yaml", "values.yaml"} and "hunter2" not in str(stops)
    assert "a value for password (line 2)" in stops["values.yaml"] and "to a valuesFile" in stops["values.yaml"]


@pytest.mark.parametrize(("password", "stops"), [("changeme", False), ("hunter2", True)])
def test_a_packaged_charts_default_password_is_no_secret(host: Host, password: str, stops: bool) -> None:
    subprocess.run(["git", "init", "--quiet", host.root], check=True)
    package(host.root / "db.tgz", files={"values.yaml": "adminPassword: changeme"})
    host.file("values.yaml", f"adminPassword: {password}")
    file = host.file("ha.yaml", FILE + "helmCharts: [{name: db, chart: db.tgz, valuesFile: values.yaml}]\n")
    assert len(secret_files.warnings(host.create_build(file))) == stops


@pytest.mark.slow
def test_diff_fails_for_a_secret_before_the_edit_is_committed(host: Host) -> None:
    subprocess.run(["git", "init", "--quiet", host.root], check=True)
    host.build(host.file("ha.yaml"))
    earlier = str(host.file("earlier.yaml"))
    host.file("password", "hunter2")
    build = host.create_build(host.file("ha.yaml", FILE + REGISTRY))
    [error] = main.diff(build, earlier).errors
    assert "git does not ignore" in str(error)
    host.file(".gitignore", "/password\n")
    assert not main.diff(build, earlier).errors


def test_a_password_in_the_site_stops_a_build_without_git(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.file("password", "hunter2")
    build = host.create_build(host.file("ha.yaml", FILE + REGISTRY))
    monkeypatch.setenv("PATH", "")
    assert [(warning.name, warning.stops) for warning in secret_files.warnings(build)] == [
        ("secret-in-git:password", True)
    ]


def test_an_image_does_not_get_the_manifest_of_a_secret(host: Host) -> None:
    (host.root / "files").mkdir()
    host.file("files/secret.yaml", "{apiVersion: v1, kind: Secret, metadata: {name: a}, stringData: {a: hunter2}}")
    settings = "extraObjects: [files/secret.yaml]\nimages: [{image: files, name: 'example.internal/files:1'}]\n"
    with pytest.raises(BakeError, match="cannot pack"):
        secret_files.check_image_folders(host.create_build(host.file("ha.yaml", FILE + settings)))


def machine_file(host: Host, text: str, mode: int, permissions: str = "") -> Path:
    host.file(".gitignore", "/build/\n")
    host.file("login", text).chmod(mode)
    extra = f', permissions: "{permissions}"' if permissions else ""
    return host.file("ha.yaml", f"{FILE}operatingSystem: {{files: [{{path: /etc/login, source: login{extra}}}]}}\n")


@pytest.mark.parametrize(
    ("text", "mode", "reason", "permissions"),
    [
        ("username=a\npassword=hunter2\n", 0o600, "contains a value for password (line 2)", "0600"),
        ("username=a\npassword=hunter2\n", 0o644, "contains a value for password (line 2)", "0600"),
        ('{"auth": {"token": "hunter2"}}', 0o644, "contains a value for token (line 1)", "0600"),
        ("hunter2\n", 0o600, "has the mode 0600", "0600"),
        ("hunter2\n", 0o640, "has the mode 0640", "0600"),
        ("#!/bin/sh\nlogin hunter2\n", 0o700, "has the mode 0700", "0700"),
    ],
)
def test_a_machines_secret_file_needs_permissions_and_stays_out_of_git(
    host: Host, text: str, mode: int, reason: str, permissions: str
) -> None:
    with pytest.raises(BakeError, match=r"ha\.yaml:7:") as caught:
        host.create_build(machine_file(host, text, mode))
    error = str(caught.value)
    assert reason in error and f'Add permissions: "{permissions}"' in error and "hunter2" not in error

    build = host.create_build(machine_file(host, text, mode, permissions))
    assert build.cluster.nodes[0].system and build.cluster.nodes[0].system.files[0].mode == int(permissions, 8)
    assert [warning.name for warning in secret_files.warnings(build) if warning.stops] == ["secret-in-git:login"]
    host.file(".gitignore", "/login\n")
    assert secret_files.warnings(build) == []


@pytest.mark.parametrize(
    ("text", "mode", "permissions", "stops"),
    [
        ("hunter2\n", 0o644, "0600", True),
        ("password=hunter2\n", 0o644, "0644", True),
        ("[Mount]\nOptions=username=backup,password=hunter2,vers=3\n", 0o644, "0644", True),
        ("[Service]\nEnvironment=DB_PASSWORD=hunter2\n", 0o644, "0644", True),
        ('[Service]\nEnvironment="LANG=C" "API_TOKEN=hunter2"\n', 0o644, "0644", True),
        ("[Mount]\nOptions=credentials=/etc/cifs,vers=3\n#Options=password=example\n", 0o644, "", False),
        ("[Service]\nEnvironment=PASSWORD_FILE=/etc/login TOKEN=${OTHER}\n", 0o644, "", False),
        ("Welcome\n", 0o600, "0644", False),
        ("%admins ALL=(ALL) NOPASSWD: ALL\n", 0o644, "0440", False),
        ("PasswordAuthentication no\npassword_file = /etc/a/b\n# password=example\n", 0o644, "", False),
    ],
)
def test_git_may_have_only_a_machines_public_files(
    host: Host, text: str, mode: int, permissions: str, stops: bool
) -> None:
    assert len(secret_files.warnings(host.create_build(machine_file(host, text, mode, permissions)))) == stops


@pytest.mark.parametrize(("umask", "mode"), [(0o027, 0o640), (0o077, 0o600)])
def test_a_strict_umask_makes_no_private_file_public(host: Host, umask: int, mode: int) -> None:
    file = machine_file(host, "hunter2\n", mode)
    previous = os.umask(umask)
    try:
        with pytest.raises(BakeError, match="cannot choose the permissions"):
            host.create_build(file)
    finally:
        os.umask(previous)


def test_an_earlier_state_needs_no_permissions_because_nobody_can_edit_it(host: Host) -> None:
    assert validation.load(machine_file(host, "password=hunter2\n", 0o644), now=NOW, is_earlier=True)


@pytest.mark.parametrize("is_repository", [False, True])
def test_each_of_many_files_gets_its_own_answer_from_git(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_repository: bool
) -> None:
    """git stops at a file outside the repository, and also names the rule that takes a file back."""
    host = Host(tmp_path / "site")
    host.root.mkdir()
    if is_repository:
        subprocess.run(["git", "init", "--quiet", host.root], check=True)
    ignored = [f"{number}.secret" for number in range(20)]
    names = ["a.secret", "first", "../outside", "taken-back.secret", "!b", *ignored, "last"]
    for number, name in enumerate(names):
        host.file(name, f"{{apiVersion: v1, kind: Secret, metadata: {{name: a{number}}}, data: {{a: Yg==}}}}\n")
    host.file(".gitignore", "*.secret\n!taken-back.secret\n\\!b\n")
    build = host.create_build(host.file("ha.yaml", f"{FILE}extraObjects: {json.dumps(names)}\n"))
    git = Mock(wraps=secret_files._git)
    monkeypatch.setattr(secret_files, "_git", git)

    assert [warning.subject for warning in secret_files.warnings(build)] == ["first", "taken-back.secret", "last"]
    assert git.call_count < len(ignored) or not is_repository
