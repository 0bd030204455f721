"""The copy of the manual that each machine gets, because its operator may have no network."""

import posixpath
import re
from collections.abc import Collection

from nodebake.builder.model.files import File
from nodebake.builder.util.installation import RECIPES
from nodebake.protocol.paths import RUNBOOK

FOLDER = RECIPES / "docs"
_FOLDER_IN_REPOSITORY = "recipes/docs"
_LINK_TO_FILE = re.compile(r"!?\[(?P<text>[^][]*)\]\((?P<path>[\w./-]+\.\w+)(?P<anchor>#[\w-]+)?\)")


def files() -> list[File]:
    """Return the pages. A link to a file that machines do not have becomes text with that file's path."""
    pages = {page.name: page.read_text(encoding="utf-8") for page in sorted(FOLDER.glob("*.md"))}
    return [File(f"{RUNBOOK}/{name}", data=_without_dead_links(text, pages).encode()) for name, text in pages.items()]


def _without_dead_links(text: str, page_names: Collection[str]) -> str:
    def replace(link: re.Match[str]) -> str:
        if link["path"] in page_names:
            return link[0]
        path = posixpath.normpath(f"{_FOLDER_IN_REPOSITORY}/{link['path']}")
        return f"{link['text']} (`{path}{link['anchor'] or ''}` in Nodebake's repository)"

    return _LINK_TO_FILE.sub(replace, text)
