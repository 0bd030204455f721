"""Manifests are read as kubectl reads them: each test compares with the real kubectl, or with its documented rules."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from nodebake.builder.formats import kubeyaml
from nodebake.builder.util import portable_yaml
from nodebake.builder.util.errors import BakeError

HEAD = "apiVersion: example.com/v1\nkind: Widget\nmetadata: {name: w}\n"
WORDS = """
y Y yes Yes YES yEs n N no No NO on On ON oN off OFF true True TRUE tRue false FALSE null Null NULL ~ nULL nil none
0 00 7 -7 +7 007 08 09 010 0o17 0O17 0o8 0o400 0400 0x1F 0X1f 0xg 0b101 0B1 0b2 -0b11 -0x10 -010 +0o17 -0 +0 - + . ..
1_000 _1 1_ 0_7 1__0 0x_f 4_2.5 -_1 ._5 .5_0 .5__0 1e3 1E3 1e+3 1e-7 12e03 1.5e3 .5 -.5 +.5 5. .5e1 .e1 1e 1e400
-1e400 1.0 1.10 2.50 -0.0 100.0 1e20 1e21 1e22 123456789012345678901234567890 9223372036854775807 9223372036854775808
-9223372036854775808 -9223372036854775809 18446744073709551615 18446744073709551616 +18446744073709551615
0xffffffffffffffff 0x1ffffffffffffffff 0777777777777777777777777 0.1 0.30000000000000004 1.7976931348623157e308 5e-324
2026-12-17 2026-1-2 2026-12-17T10:00:00Z 2026-13-40 22:30 1:20.5 190:20:30 10.0.0.1 1.2.3 v1 1.2.3-rc1 =
!!str_12 !!int_'5' !!float_3 !!float_'1e3' !!bool_yes !!null_null !!binary_aGVsbG8= !!binary_gA== !other_5
!_12 !other_[y] !!str_{y} !!set_{a} !<tag:yaml.org,2002:int>_5
'12' "yes" '' "" 'null' "\\u00e9\\x41" inf nan Infinity NaN 1d 5m 100Mi 1,000 1%
"""
REFUSED = """
.inf -.inf +.INF .nan .NaN !!int_x !!int_1e3 !!bool_5 !!null_x !!binary_* !!binary_"Y\\x20Q=="
{~:_1} {[a]:_1} *a {<<:_5}
"""
KEYS = """y no 1 010 0x1F 1.10 1.5 1e5 1e7 3.4028e38 7e86 -7e86 7e-86 1234567.5 123456.5 1e-4 1e-5 2026-12-17 22:30 1_0
'1_0' true"""


def spaced(word: str) -> str:
    """Tags and flow mappings need a space, which separates words above."""
    return word.replace("_", " ", 1) if word[0] in "!{" else word


@pytest.fixture(scope="module")
def kubectl(binaries: Path) -> Path:
    return binaries / "kubectl"


def by_kubectl(kubectl: Path, file: Path) -> list[Any] | None:
    """The objects that kubectl reads in a file, as it would send them; None if it refuses the file."""
    command: list[str | Path] = [
        kubectl,
        "patch",
        "--local",
        "--type=merge",
        "--patch={}",
        "--output=json",
        "--filename",
        file,
    ]
    done = subprocess.run(command, capture_output=True, text=True)
    decoder = json.JSONDecoder(parse_int=as_int64, parse_float=as_float64)
    documents = []
    rest = done.stdout.strip()
    while rest:
        content, end = decoder.raw_decode(rest)
        documents.append(content)
        rest = rest[end:].strip()
    return None if done.returncode and "no objects passed" not in done.stderr else documents


def as_int64(digits: str) -> int | float:
    return int(digits) if -(1 << 63) <= int(digits) < 1 << 63 else float(digits)


def as_float64(digits: str) -> int | float:
    return as_int64(str(int(float(digits)))) if float(digits).is_integer() else float(digits)


def by_us(file: Path) -> list[Any] | None:
    try:
        return [manifest.content for manifest in kubeyaml.read(file)[0]]
    except BakeError:
        return None


def same(ours: Any, theirs: Any) -> bool:
    """Equal in type as well: True is not 1."""
    return json.dumps(ours, sort_keys=True) == json.dumps(theirs, sort_keys=True)


def test_every_scalar_has_the_value_that_kubectl_gives_it(kubectl: Path, tmp_path: Path) -> None:
    file = tmp_path / "widget.yaml"
    words = [spaced(word) for word in WORDS.split()]
    values = "".join(f"- {word}\n" for word in words)
    file.write_text(f"{HEAD}spec:\n{values}")
    [theirs] = by_kubectl(kubectl, file) or []
    [ours] = by_us(file) or []
    different = [
        (word, mine, other)
        for word, mine, other in zip(words, ours["spec"], theirs["spec"], strict=True)
        if not same(mine, other)
    ]
    assert different == []
    # What the machines get means the same to kubectl again.
    written = tmp_path / "written.yaml"
    written.write_bytes(portable_yaml.documents([ours]))
    assert same(by_kubectl(kubectl, written), [ours])


def test_every_key_has_the_name_that_kubectl_gives_it(kubectl: Path, tmp_path: Path) -> None:
    file = tmp_path / "widget.yaml"
    file.write_text(HEAD + "spec:\n" + "".join(f"- {{{word}: {word}}}\n" for word in KEYS.split()))
    assert same(by_us(file), by_kubectl(kubectl, file))


@pytest.mark.parametrize("word", REFUSED.split())
def test_values_that_kubectl_rejects_are_errors(word: str, kubectl: Path, tmp_path: Path) -> None:
    file = tmp_path / "widget.yaml"
    file.write_text(f"{HEAD}spec:\n- {spaced(word)}\n")
    assert by_kubectl(kubectl, file) is None
    with pytest.raises(BakeError) as caught:
        kubeyaml.read(file)
    assert str(caught.value.where).startswith(f"{file}:5:")


A, B = (f"apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n" for name in "ab")
JSON = '{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "j"}, "x": [1.0, 1e3, "\\ud83d\\ude00"]}'
ITEMS = "items:\n- metadata: {name: a}\n- {apiVersion: v1, kind: Secret, metadata: {name: b}}\n"
FILES = {
    "documents": f"---\n{A}---\n---   \n--- # comment\n{B}---\n# nothing\n---\nnull\n",
    "comment without a space": f"{A}---# comment\n{B}",
    "windows": f"{A}---\n{B}".replace("\n", "\r\n"),
    "mark": f"\ufeff---\n{A}",
    "end": f"{A}...\n---\n{B}",
    "content after the separator": f"--- {{a: 1}}\n{A}",
    "no separator": f"---a\n{A}",
    "directive": f"%YAML 1.1\n---\n{A}",
    "json": JSON,
    "several json": f"{JSON}\n{JSON} {JSON}",
    "json, then yaml": f"{JSON}\n---\n{A}",
    "braces": "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}",
    "typed list": f"apiVersion: v1\nkind: ConfigMapList\n{ITEMS}",
    "typed list of a group": f"apiVersion: rbac.authorization.k8s.io/v1\nkind: RoleBindingList\n{ITEMS}",
    "list": f"apiVersion: v1\nkind: List\n{ITEMS[:6]}{ITEMS[ITEMS.rindex(chr(10), 0, -1) + 1 :]}",
    "empty list": "apiVersion: v1\nkind: List\nitems: []\n",
    "no items": "apiVersion: v1\nkind: ConfigMapList\nitems:\n",
    "wrong items": "apiVersion: v1\nkind: List\nitems: {a: b}\n",
    "anchors": f"{HEAD}spec: [&a {{x: 1}}, *a, &b y, {{*b : *b}}]\n",
    "anchor of another document": f"{HEAD}x: &a 1\n---\n{HEAD}x: *a\n",
    "anchor within itself": f"{HEAD}x: &a [*a]\n",
    "merge": f"{HEAD}x: &a {{p: 1, q: 1}}\ny: &b {{q: 2, r: 2}}\n"
    "spec: [{<<: *a, q: 3}, {q: 3, <<: *a}, {<<: [*a, *b], r: 4}]\n",
    "quoted merge": f"{HEAD}spec: {{'<<': {{a: 1}}}}\n",
    "repeated": f"{HEAD}spec: {{a: 1, b: 2, a: 3}}\n",
    "text": f"{HEAD}spec:\n  a: |\n    --- x\n    y\n  b: >-\n    one\n    two\n  c: 'it''s'\n",
}


@pytest.mark.parametrize("name", FILES)
def test_documents_lists_and_anchors_are_read_as_kubectl_reads_them(name: str, kubectl: Path, tmp_path: Path) -> None:
    file = tmp_path / "objects.yaml"
    file.write_bytes(FILES[name].encode())
    assert same(by_us(file), by_kubectl(kubectl, file))


def test_utf_16_is_read_as_kubectl_reads_it(kubectl: Path, tmp_path: Path) -> None:
    """PowerShell writes it."""
    file = tmp_path / "objects.yaml"
    file.write_bytes(A.encode("utf-16"))
    assert same(by_us(file), by_kubectl(kubectl, file)) and by_us(file)


BARE = st.text("0123456789+-._:eExobynTZ~", min_size=1, max_size=8)
VALUES = st.recursive(
    BARE, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(BARE, inner, max_size=3), max_leaves=10
)


def written(value: Any) -> str:
    """YAML in one line whose scalars have no quotes."""
    if isinstance(value, list):
        return f"[{', '.join(map(written, value))}]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} : {written(inner)}" for key, inner in value.items()) + "}"
    return str(value)


@settings(max_examples=4, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
@given(st.lists(VALUES, min_size=100, max_size=200))
def test_generated_documents_have_the_value_that_kubectl_gives_them(
    kubectl: Path, tmp_path: Path, values: list[Any]
) -> None:
    """Leave out repeated keys and values that Nodebake rejects, because kubectl stops at the first error."""
    file = tmp_path / "generated.yaml"
    texts = []
    for value in values:
        file.write_text(text := f"{HEAD}spec: {written(value)}\n")
        if by_us(file) is not None and not kubeyaml.read(file)[1]:
            texts.append(text)
    file.write_text("---\n".join(texts))
    assert same(by_us(file), by_kubectl(kubectl, file))


def test_a_repeated_key_is_reported_with_its_place(tmp_path: Path) -> None:
    file = tmp_path / "widget.yaml"
    file.write_text(f"---\n{A}---\n{HEAD}spec:\n  a: 1\n  a: 2\n")
    _, [(_, warning, _)] = kubeyaml.read(file)
    assert warning.startswith(f"{file}:11:3: the key a is repeated")


def test_each_item_of_a_list_has_its_own_line(tmp_path: Path) -> None:
    file = tmp_path / "list.yaml"
    file.write_text(f"# one\n---\napiVersion: v1\nkind: ConfigMapList\n{ITEMS}")
    assert [str(manifest.where).split(":")[1] for manifest in kubeyaml.read(file)[0]] == ["6", "7"]


BOMB = "a: &a [1, 1, 1, 1, 1, 1, 1, 1, 1, 1]\n" + "".join(
    f"{name}: &{name} [{', '.join([f'*{before}'] * 10)}]\n" for before, name in zip("abcdef", "bcdefg", strict=True)
)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[" * 99 + "]" * 99, ""),
        ("[" * 101 + "]" * 101, "nested deeper"),
        ("[" * 5000, "nest"),
        (BOMB, "its aliases expand to more than 16 MiB"),
        ("a: \x01", "invisible character"),
        ("a: \x7f", "control characters"),
        ("a: [", "did not find expected"),
        ("a: 1\n...\nb: 2", "document start"),
        ("a: !!timestamp 2026-12-17", "write the time in quotes"),  # kubectl takes a valid one as text
    ],
)
def test_documents_have_limits(text: str, message: str, tmp_path: Path) -> None:
    file = tmp_path / "objects.yaml"
    file.write_text(text)
    if not message:
        kubeyaml.read(file)
        return
    with pytest.raises(BakeError, match=message):
        kubeyaml.read(file)


@pytest.mark.parametrize("header", ["|", "|+", ">"])
@pytest.mark.parametrize("end", ["\n---\nb: 1\n", "\n", ""])
def test_a_block_at_the_end_of_a_document_keeps_its_line_break(header: str, end: str, tmp_path: Path) -> None:
    """OpenSSH refuses a private key without its last line break."""
    file = tmp_path / "a.yaml"
    file.write_text(f"key: {header}\n  text{end}")
    assert kubeyaml.read(file)[0][0].content == {"key": "text\n"}
