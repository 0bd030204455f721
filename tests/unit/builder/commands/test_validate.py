"""`doit validate` finds mistakes without secrets, and says what it could not check."""

import hashlib
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from nodebake.builder.commands.result import Result
from nodebake.builder.commands.validate import Check, Programs, run_checks
from nodebake.builder.site.context import Build
from nodebake.builder.sources import binaries
from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.installation import RECIPES
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from tests.support.builder.build_host import FILE, Host

SERVICE = "{apiVersion: v1, kind: Service, metadata: {name: a, namespace: default}, spec: {type: LoadBalancer}}\n"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def validate(host: Host, text: str = FILE) -> Result:
    return run_checks(host.create_build(host.file("ha.yaml", text)))


def failed(result: Result) -> list[str]:
    return [line.removeprefix("failed").strip() for line in result.text.splitlines() if line.startswith("failed")]


def test_unchecked_objects_are_named_and_nothing_is_written(host: Host) -> None:
    host.file("objects.yaml", SERVICE)
    result = validate(host, f"{FILE}extraObjects: [objects.yaml]\n")
    assert not result.errors and "skipped  objects (not in the cache: etcd, kube-apiserver)" in result.text
    assert "Not checked: the fields of extraObjects" in result.text and "doit validate --fetch" in result.text
    assert {path.name for path in host.root.iterdir()} == {"ha.yaml", "objects.yaml"}


def test_all_checks_run_and_a_mistake_is_reported_once(host: Host) -> None:
    host.build(host.file("ha.yaml"))
    host.file("objects.yaml", SERVICE.replace("name:", "title:"))
    host.file("ha.lock", "<<<<<<< HEAD\n")
    result = validate(host, f"{FILE}extraObjects: [objects.yaml]\n")
    assert failed(result) == ["lock file", "objects"]
    [lock_error] = result.errors  # the lock file also names the binaries that check the objects
    assert "merge conflict" in str(lock_error)
    (host.root / "ha.lock").unlink()
    [object_error] = validate(host, f"{FILE}extraObjects: [objects.yaml]\n").errors
    assert str(object_error).startswith(f"{host.root}/objects.yaml:1")


def test_a_change_that_a_running_cluster_cannot_take_is_found_without_the_keys(host: Host) -> None:
    host.build(host.file("ha.yaml"))
    shutil.rmtree(host.root / "ha.yaml.secrets")
    assert not validate(host).errors
    [error] = validate(host, f"{FILE}networking: {{dnsDomain: other.local}}\n").errors
    assert "ha.yaml:7:25: cannot change networking.dnsDomain" in str(error)


def lock_etcd(build: Build, content: bytes) -> Path:
    """Put a file into the cache, and lock it as the program etcd. Return its path."""
    digest = hashlib.sha256(content).hexdigest()
    path = build.host.cache.path(digest)
    path.parent.mkdir(parents=True)
    path.write_bytes(content)
    component = load_components()["etcd"]
    target = binaries._Target(component, native_arch() or "amd64", build.host)
    target.keep(dict.fromkeys(component.files, digest))
    return path


def test_a_check_gets_the_cached_programs_and_is_skipped_for_the_others(host: Host) -> None:
    build = host.create_build(host.file("ha.yaml"))

    def read_programs(_: Build, programs: Programs) -> Sequence[BakeWarning]:
        return [BakeWarning(Kind.NOT_PINNED, path.read_text()) for path in programs.values()]

    checks = [
        Check("one", read_programs, lambda _: ["etcd"]),
        Check("both", read_programs, lambda _: ["etcd", "kubelet"]),
    ]
    path = lock_etcd(build, b"the program")
    result = run_checks(build, checks)
    assert result.text.splitlines()[:2] == ["passed   one", "skipped  both (not in the cache: kubelet)"]
    assert result.document["warnings"] == ["the program [not-pinned]"] and not result.errors
    path.write_text("another program")
    assert run_checks(build, checks[:1]).document["checks"] == [
        {"name": "one", "status": "skipped", "missing_programs": ["etcd"]}
    ]


def test_a_mistake_fails_a_check_that_lacks_a_program(host: Host) -> None:
    def refuse(_: Build, programs: Programs) -> Sequence[BakeWarning]:
        raise BakeError("wrong")

    result = run_checks(host.create_build(host.file("ha.yaml")), [Check("flags", refuse, lambda _: ["etcd"])])
    assert failed(result) == ["flags (not in the cache: etcd)"] and len(result.errors) == 1


def test_a_warning_in_a_site_names_the_installed_page(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    build = host.create_build(host.file("ha.yaml"))
    monkeypatch.chdir(host.root)
    check = Check("page", lambda *_: [BakeWarning(Kind.NOT_PINNED, "see recipes/docs/README.md")])
    assert f"warning: see {RECIPES}/docs/README.md [not-pinned]" in run_checks(build, [check]).text


def test_changes_do_not_pass_without_the_history(host: Host) -> None:
    host.record(host.file("ha.yaml")).ownership.history_path.unlink()
    result = validate(host, f"{FILE}networking: {{podSubnet: 10.99.0.0/16}}\n")
    assert failed(result) == ["changes of a running cluster"] and "history" in str(result.errors[0])


def test_the_settings_that_only_a_build_checks_are_named(host: Host) -> None:
    result = validate(host, f"{FILE}operatingSystem: {{kernelModules: [x], units: [x.service], extraPackages: [xx]}}")
    assert not result.errors and "kernelModules, units and extraPackages" in result.text.splitlines()[-1]
