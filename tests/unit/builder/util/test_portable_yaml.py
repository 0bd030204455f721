"""YAML as it is written for machines: the same to every reader, and the same bytes from every build host."""

from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from nodebake.builder.util import portable_yaml


class Slower(yaml.SafeDumper):
    ignore_aliases = portable_yaml._Dumper.ignore_aliases


Slower.add_representer(str, portable_yaml._text)
LINE = st.text(st.characters(codec="utf-8", exclude_characters="\n"))
LINES = st.lists(LINE.filter(str.strip), min_size=1).map(lambda lines: "\n".join([*lines, ""]))
PLAIN = LINE | LINES | st.booleans() | st.integers()


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(["a", "b"]), st.lists(PLAIN) | PLAIN))
def test_the_bytes_do_not_depend_on_libyaml(data: Any) -> None:
    """PyYAML has two emitters, and a build host may lack the faster one."""
    assert portable_yaml.document(data).decode() == yaml.dump(data, Dumper=Slower, sort_keys=False, width=1 << 20)


@given(st.text(st.characters(exclude_categories=["Cs"])))
def test_any_text_survives_writing_and_reading(text: str) -> None:
    assert yaml.safe_load(portable_yaml.document({text: [text]})) == {text: [text]}


@pytest.mark.parametrize(
    "word", ["1e3", "0o17", "12e03", ".5e1", "y", "n", "yes", "1.e+3", "0x1", "017", "~", "null", "=", "<<"]
)
def test_ambiguous_words_are_quoted(word: str) -> None:
    """Go's reader takes 1e3 for a number, and Python's for a word."""
    (scalar,) = [event for event in yaml.parse(portable_yaml.document([word])) if isinstance(event, yaml.ScalarEvent)]
    assert scalar.value == word and scalar.style in ("'", '"')


def test_other_words_are_not_quoted() -> None:
    assert (
        portable_yaml.document({"name": "worker-1", "list": ["10.0.0.1", "a: b"]})
        == b"name: worker-1\nlist:\n- 10.0.0.1\n- 'a: b'\n"
    )


def test_several_documents() -> None:
    assert portable_yaml.documents([{"a": 1}, {"b": "x\ny\n"}]) == b"---\na: 1\n---\nb: |\n  x\n  y\n"
