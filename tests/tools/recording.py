"""Draw the README's animation from the transcript that tests/lab/manual/test_recording.py has written.

Usage: cp build/recording.json .github/ && python -m tests.tools.recording
"""

import json
import re
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

TRANSCRIPT = Path(__file__).parents[2] / ".github/recording.json"
PICTURE = TRANSCRIPT.with_suffix(".svg")
# Part of a command -> the beginnings of the lines to show. The picture counts the other lines.
SHOWN = {
    "doit rehearse": r"Rehearsing|INSTALL|-  |ready|failed|not testable|\d+ ready",
    "doit update": r"Wrote|Its secrets",
    "kubectl nodebake": r"(?!(kubectl )?nodebake: |verifying|copying|waiting for machines|etcd is|The rollout cont)",
}
STILL = "update"  # the scene for viewers without animation
COLUMNS = 96
WIDTH = 844
LINE_HEIGHT = 19
TOP = 66
READING_S = 3.5  # at the end of each scene
STYLE = """\
text { white-space: pre }
.command { fill: #8e8; font-weight: bold }
.note { fill: #999; font-style: italic }
.scene { opacity: 0 }
.still { opacity: 1 }
@media (prefers-reduced-motion) { * { animation: none !important } }"""


@dataclass(frozen=True)
class Command:
    """A command of the transcript, with its whole output."""

    scene: str
    computer: str
    text: str
    seconds: int
    output: list[str]


class Line(NamedTuple):
    """A line of the picture, with its CSS class and the seconds until the next line."""

    text: str
    style: str = "output"
    pause: float = 0.2


def read(transcript: Path) -> list[Command]:
    return [Command(**fields) for fields in json.loads(transcript.read_text())]


def lines_of(command: Command) -> Iterator[Line]:
    """Yield a command and its output. Notes in brackets stand for omitted lines and for the wait."""
    yield Line(f"{command.computer}$ {command.text}", "command", 1)
    pattern = next((pattern for part, pattern in SHOWN.items() if part in command.text), "")
    for is_shown, group in groupby(filter(None, command.output), lambda text: bool(re.match(pattern, text))):
        texts = list(group)
        if is_shown or len(texts) == 1:
            yield from (Line(row) for text in texts for row in textwrap.wrap(text, COLUMNS))
        else:
            yield Line(f"[{len(texts)} lines omitted]", "note")
    if command.seconds > 1:
        yield Line(f"[took {command.seconds} s]", "note")


def render(commands: Sequence[Command]) -> str:
    """Return an SVG that shows one scene after the other. It uses only CSS, because images cannot run scripts."""
    scenes: dict[str, list[Line]] = {}
    for command in commands:
        scenes.setdefault(command.scene, []).extend(lines_of(command))
    durations = {name: READING_S + sum(line.pause for line in lines) for name, lines in scenes.items()}
    total = sum(durations.values())
    keyframes: list[str] = []

    def visible(start: float, end: float) -> str:
        name = f"k{len(keyframes)}"
        frames = f"0% {{opacity: 0}} {start / total:.2%} {{opacity: 1}} {end / total:.2%} {{opacity: 0}}"
        keyframes.append(f"@keyframes {name} {{ {frames} }}")
        return f'style="animation: {name} {total:.1f}s step-end infinite"'

    elements = []
    now = 0.0
    tab_width = WIDTH // len(scenes)
    for index, (name, lines) in enumerate(scenes.items()):
        end = now + durations[name]
        left = index * tab_width
        elements.append(f'<g class="scene{" still" if name == STILL else ""}" {visible(now, end)}>')
        elements.append(f'<rect x="{left + 8}" y="8" width="{tab_width - 12}" height="28" rx="4" fill="#253"/>')
        for row, line in enumerate(lines):
            attributes = f'x="16" y="{TOP + row * LINE_HEIGHT}" class="{line.style}" {visible(now, end)}'
            elements.append(f'<text {attributes} xml:space="preserve">{escape(line.text)}</text>')
            now += line.pause
        elements += ["</g>", f'<text x="{left + 16}" y="27">{index + 1}. {name}</text>']
        now = end
    height = TOP + LINE_HEIGHT * max(map(len, scenes.values()))
    size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="monospace" font-size="14" fill="#ddd">'
    background = '<rect width="100%" height="100%" rx="6" fill="#111"/>'
    return "\n".join([head, "<style>", STYLE, *keyframes, "</style>", background, *elements, "</svg>\n"])


if __name__ == "__main__":
    PICTURE.write_text(render(read(TRANSCRIPT)))
