"""Trees of files: paths, modes, links, templates and their filters."""

import json
import shlex
import tomllib
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from nodebake.builder.render import overlays
from nodebake.builder.util import quoting
from nodebake.builder.util.errors import BakeError
from tests.support import samples


def make(root: Path, **files: str) -> Path:
    for name, text in files.items():
        path = root / "tree" / name.replace("__", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return root / "tree"


def rendered(tree: Path, **context: object) -> dict[str, str]:
    return {file.path: (file.data or b"").decode() for file in overlays.render(tree, context)}


def test_a_path_in_the_tree_is_the_path_on_the_machine(tmp_path: Path) -> None:
    tree = make(tmp_path, etc__plain="{{ kept }}\n")
    (tree / "etc/made.conf.j2").write_text("name={{ name }}\n")
    (tree / "etc/masked.service.symlink").write_text("/dev/null\n")
    (tree / "etc/folder.symlink").write_text("elsewhere")
    (tree / "etc/run.j2").write_text("#!/bin/sh\n")
    (tree / "etc/run.j2").chmod(0o700)
    (tree / "etc/plain").chmod(0o600)

    files = {file.path: file for file in overlays.render(tree, {"name": "x"})}

    assert list(files) == ["/etc/folder", "/etc/made.conf", "/etc/masked.service", "/etc/plain", "/etc/run"]
    assert files["/etc/plain"].data == b"{{ kept }}\n"
    assert files["/etc/made.conf"].data == b"name=x\n"
    assert (files["/etc/masked.service"].link, files["/etc/folder"].link) == ("/dev/null", "elsewhere")
    assert (files["/etc/run"].mode, files["/etc/plain"].mode) == (0o755, 0o644)
    assert {file.owner for file in files.values()} == {"root"}


def test_the_overlays_have_no_real_links() -> None:
    """A wheel would have a copy of the target instead. Write the target into a file NAME.symlink."""
    assert [path for path in overlays.OVERLAYS.rglob("*") if path.is_symlink()] == []


def test_compiled_python_files_are_left_out(tmp_path: Path) -> None:
    tree = make(tmp_path, lib__module="x")
    (tree / "lib/__pycache__").mkdir()
    (tree / "lib/__pycache__/module.pyc").write_bytes(b"x")
    assert set(rendered(tree)) == {"/lib/module"}


def test_a_template_with_an_empty_result_is_left_out(tmp_path: Path) -> None:
    tree = make(tmp_path)
    (tmp_path / "tree/etc").mkdir(parents=True)
    (tree / "etc/unit.j2").write_text("{% if wanted %}\n[Unit]\n{% endif %}\n\n")
    assert rendered(tree, wanted=False) == {}
    assert rendered(tree, wanted=True) == {"/etc/unit": "[Unit]\n\n"}


def test_an_unknown_name_is_an_error_with_its_location(tmp_path: Path) -> None:
    tree = make(tmp_path, etc__x="")
    (tree / "etc/bad.j2").write_text("one\ntwo {{ nodee.name }}\n")
    with pytest.raises(BakeError, match="nodee") as caught:
        overlays.render(tree, {})
    assert str(caught.value.where) == f"{tree}/etc/bad.j2:2"


def test_a_syntax_error_is_reported_with_its_location(tmp_path: Path) -> None:
    tree = make(tmp_path, etc__x="")
    (tree / "etc/bad.j2").write_text("one\n{% if %}\n")
    with pytest.raises(BakeError) as caught:
        overlays.render(tree, {})
    assert str(caught.value.where) == f"{tree}/etc/bad.j2:2"


def test_a_missing_tree_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(BakeError, match="does not exist"):
        overlays.render(tmp_path / "nothing", {})


def test_snippets_are_included_and_are_inputs(tmp_path: Path) -> None:
    tree = make(tmp_path, etc__x="")
    (tree / "etc/unit.j2").write_text('{% include "part" %}')
    (tmp_path / "snippets").mkdir()
    (tmp_path / "snippets/part").write_text("of {{ name }}\n")
    assert rendered(tree, name="x")["/etc/unit"] == "of x\n"
    names = [path.relative_to(tmp_path).as_posix() for path in overlays.inputs(["tree"], tmp_path)]
    assert names == ["snippets/part", "tree/etc/unit.j2", "tree/etc/x"]


TEXT = st.text(st.characters(exclude_categories=["Cs"]))


@given(TEXT)
def test_env_reads_the_same_in_a_shell(value: str) -> None:
    """A shell reads each value that the filter accepts unchanged. systemd also takes single quotes literally."""
    try:
        line = quoting.env_value(value)
    except ValueError:
        assert any(char in "'\\" or ord(char) < 32 or ord(char) == 127 for char in value)
    else:
        assert shlex.split(line) == [value]
        assert "\n" not in line


@given(TEXT)
def test_quoted_reads_the_same_everywhere(value: str) -> None:
    try:
        quoted = quoting.quoted(value)
    except ValueError:
        assert not value.isprintable()
    else:
        assert yaml.safe_load(quoted) == json.loads(quoted) == tomllib.loads(f"x = {quoted}")["x"] == value


@given(TEXT)
def test_word_accepts_only_single_words(value: str) -> None:
    try:
        assert quoting.word(value) == value
    except ValueError:
        return
    assert value.isascii() and value.split() == [value]
    assert set(value).isdisjoint("\"'\\#;!%$&|<>(){}[]=,*?~`@+")
    assert not value.startswith("-")


def test_unit_arguments_escape_specifiers_and_variables() -> None:
    assert quoting.unit_argument("plain-1.2") == "plain-1.2"
    assert quoting.unit_argument("50%") == "50%%"
    assert quoting.unit_argument('a $b "c" \\') == '"a $$b \\"c\\" \\\\"'
    with pytest.raises(ValueError, match="unit"):
        quoting.unit_argument("two\nlines")


def test_taints() -> None:
    assert overlays._taint("key=value:NoSchedule") == {"key": "key", "value": "value", "effect": "NoSchedule"}
    assert overlays._taint("a/b=:NoExecute") == {"key": "a/b", "effect": "NoExecute"}
    assert overlays._taint("a/b:NoExecute") == {"key": "a/b", "effect": "NoExecute"}


def test_layers() -> None:
    ha = samples.ha()
    apart = samples.external_etcd()
    balanced = samples.balanced()
    assert overlays.trees_of(ha, "control-plane") == ("common", "kubelet", "control-plane", "etcd", "backup")
    assert overlays.trees_of(ha, "worker") == ("common", "kubelet", "load-balancer")
    assert overlays.trees_of(apart, "etcd") == ("common", "etcd", "backup")
    assert overlays.trees_of(apart, "control-plane") == ("common", "kubelet", "control-plane", "backup")
    assert overlays.trees_of(balanced, "worker") == ("common", "kubelet")
    assert overlays.trees_of(balanced, "load-balancer") == ("common", "load-balancer", "virtual-address")
    held = replace(ha, vip=IPv4Address("192.168.10.9"))
    assert overlays.trees_of(held, "control-plane")[-1] == "virtual-address"
    assert "virtual-address" not in overlays.trees_of(held, "worker")


def test_packages_follow_the_layers() -> None:
    ha = samples.ha()
    assert "haproxy" in overlays.packages(ha, "worker")
    assert "haproxy" not in overlays.packages(ha, "control-plane")
    assert "python3-cryptography" in overlays.packages(ha, "control-plane")
    assert "python3-cheroot" in overlays.packages(samples.balanced(), "load-balancer")  # every role serves metrics
    assert "keepalived" in overlays.packages(samples.balanced(), "load-balancer")
    listed = yaml.safe_load((overlays.OVERLAYS / "packages.yaml").read_text())
    trees = {path.name for path in overlays.OVERLAYS.iterdir() if path.is_dir()}
    assert set(listed) == trees - {
        overlays.PER_NODE,
        overlays.SNIPPETS,
        overlays.TRUST,
        overlays.OS,
        overlays.INITRD,
        overlays.INSTALLER,
    }
