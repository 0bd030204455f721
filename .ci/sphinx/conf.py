"""Configure the documentation site. The pages stay plain Markdown, which also works on a code host and in less."""

import re

from sphinx.application import Sphinx

project = html_title = "Nodebake"
root_doc = "recipes/docs/README"
include_patterns = ["README.md", "project/*.md", "recipes/docs/**", "tests/*/*.md"]
extensions = ["myst_parser"]
myst_heading_anchors = 4
highlight_language = "text"
smartquotes = False  # would turn --flag into a dash
html_theme = "furo"
html_copy_source = False
html_show_copyright = False
html_use_index = False

INDEXES = (root_doc, "recipes/docs/runbook/README")


def navigation(index: str) -> str:
    """Return a toctree for each section of an index page that lists links."""
    trees = []
    for section in index.split("\n## ")[1:]:
        links = re.findall(r"^- \[(.+?)\]\((\S+)\.md\)", section.replace("`", ""), re.MULTILINE)
        entries = "".join(f"{title} <{page}>\n" for title, page in links)
        if entries:
            trees.append(f"\n```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n\n{entries}```\n")
    return "".join(trees)


def prepare_page(app: Sphinx, name: str, source: list[str]) -> None:
    source[0] = source[0].replace("```mermaid", "```text")  # drawing the diagram would load a script from another host
    if name in INDEXES:
        source[0] += navigation(source[0])


def setup(app: Sphinx) -> None:
    app.connect("source-read", prepare_page)
