"""Configure the documentation site. The pages stay plain Markdown, which also works on a code host and in less."""

import re
from pathlib import Path

from sphinx.application import Sphinx

project = html_title = "Nodebake"
root_doc = "recipes/docs/README"
include_patterns = ["README.md", "project/*.md", "recipes/docs/**", "tests/bench/README.md"]
extensions = ["myst_parser"]
myst_heading_anchors = 5
highlight_language = "text"
smartquotes = False  # would turn --flag into a dash
html_theme = "furo"
html_copy_source = False
html_show_copyright = False
html_use_index = False
html_static_path = ["tables.css"]
html_css_files = ["tables.css"]
html_search_scorer = str(Path(__file__).with_name("search.js"))

LISTED_LINK = re.compile(r"^- \[(.+?)\]\((\S+)\.md\)", re.MULTILINE)
TEST_LINK = re.compile(r"\[([^]]+)\]\([./]*(tests/(?:frozen|lab)/\w+\.md)[^)]*\)")


def groups(index: str) -> dict[str, list[str]]:
    """Return the heading and the toctree entries of each section of an index page that lists links."""
    return {
        section.splitlines()[0]: [f"{title} <{page}>" for title, page in links]
        for section in index.replace("`", "").split("\n## ")[1:]
        if (links := LISTED_LINK.findall(section))
    }


def toctree(entries: list[str], *options: str) -> str:
    return "\n".join(["", "```{toctree}", *options, "", *entries, "```", ""])


def name_test_file(link: re.Match[str]) -> str:
    """Replace a link to a page about tests, which is not on the site, with its path."""
    text, path = link.groups()
    return f"`{path}`" if text == path else f"{text} in the repository's `{path}`"


def prepare_page(app: Sphinx, name: str, source: list[str]) -> None:
    text = source[0].replace("```mermaid", "```text")  # drawing the diagram would load a script from another host
    text = TEST_LINK.sub(name_test_file, text)
    if name == root_doc:
        for heading, entries in groups(text).items():
            text += toctree(entries, ":hidden:", f":caption: {heading}")
    source[0] = text


def setup(app: Sphinx) -> None:
    app.connect("source-read", prepare_page)
