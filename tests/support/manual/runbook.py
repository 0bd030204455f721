"""Read the sections and steps of the manual, so that tests run them exactly as documented."""

import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "recipes" / "docs"
_CODE_OR_HEADING = re.compile(r"^ *```.*?^ *```$|^(#+) ([^\n]+)", re.MULTILINE | re.DOTALL)


class Step(NamedTuple):
    """A numbered step.

    text: in one line
    commands: its shell block, or "" if there is nothing to type
    promised: what the commands print, according to the text
    """

    number: int
    text: str
    commands: str
    promised: list[str]


def headings(text: str) -> list[re.Match[str]]:
    """Return the headings outside blocks of code. Their groups are the number signs and the title."""
    return [match for match in _CODE_OR_HEADING.finditer(text) if match[1]]


def anchor(title: str) -> str:
    """Return the anchor that a code host gives to a heading."""
    return re.sub(r"[^\w -]", "", title).strip().lower().replace(" ", "-")


def page(name: str) -> str:
    """Return a whole page. name: the name of its file, without .md"""
    return (DOCS / f"{name}.md").read_text()


def section(name: str) -> str:
    """Return a section of the manual with its subsections, as if it were a page with a heading of level 1.

    name: the anchor of its heading, which must be unique in the manual
    """
    matches = _sections().get(name, [])
    assert len(matches) == 1, f"the manual has {len(matches)} sections with the anchor {name}"
    return matches[0]


def steps(name: str) -> list[Step]:
    """Return the steps of a section, including those of its subsections."""
    parsed = []
    for number, body in re.findall(r"^(\d+)\. (.*\n(?:   .*\n|\n)*)", section(name), re.MULTILINE):
        prose, _, block = body.partition("```sh\n")
        text = " ".join(prose.split())
        promised = re.findall(r"(?<!If it )(?:prints|ends with) `(.*?)`", text)
        parsed.append(Step(int(number), text, block.partition("```")[0], promised))
    return parsed


@cache
def _sections() -> dict[str, list[str]]:
    sections: dict[str, list[str]] = {}
    for path in [*DOCS.glob("*.md"), *ROOT.glob(".github/*.md")]:
        text = path.read_text()
        found = headings(text)
        for index, heading in enumerate(found):
            level = len(heading[1])
            end = next((later.start() for later in found[index + 1 :] if len(later[1]) <= level), len(text))
            sections.setdefault(anchor(heading[2]), []).append(_promoted(text[heading.start() : end], level - 1))
    return sections


def _promoted(text: str, levels: int) -> str:
    return _CODE_OR_HEADING.sub(lambda match: match[0][levels:] if match[1] else match[0], text)
