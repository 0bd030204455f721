"""The copy of the manual that each machine gets, because its operator may have no network."""

from nodebake.builder.model.files import File
from nodebake.builder.util.installation import RECIPES
from nodebake.protocol.paths import RUNBOOK

FOLDER = RECIPES / "docs"


def files() -> list[File]:
    """Return the pages."""
    return [File(f"{RUNBOOK}/{page.name}", data=page.read_bytes()) for page in sorted(FOLDER.glob("*.md"))]
