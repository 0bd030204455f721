"""Read the steps of the runbook's pages, so that tests run them exactly as documented."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

DOCS = Path(__file__).parents[2] / "recipes" / "docs"
REFERENCE = DOCS / "reference"
RUNBOOK = DOCS / "runbook"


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


def steps(page: str) -> list[Step]:
    """Return the steps of a page. page: the name of its file, without .md"""
    parsed = []
    for number, body in re.findall(
        r"^(\d+)\. (.*\n(?:   .*\n|\n)*)", (RUNBOOK / f"{page}.md").read_text(), re.MULTILINE
    ):
        prose, _, block = body.partition("```sh\n")
        text = " ".join(prose.split())
        promised = re.findall(r"(?<!If it )(?:prints|ends with) `(.*?)`", text)
        parsed.append(Step(int(number), text, block.partition("```")[0], promised))
    return parsed
