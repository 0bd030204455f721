"""List the manifests in a folder that extraObjects names."""

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.util import folders, links
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_SUFFIXES: Final = (".yaml", ".yml", ".json")
# Documentation, and what git, editors and file managers add. Nobody expects these to be applied.
_NO_OBJECTS: Final = re.compile(
    r".*\.md|(readme|licen[cs]e|notice)(\.txt)?|thumbs\.db|desktop\.ini|.*:zone\.identifier"
    r"|\.(git(attributes|hub|ignore|keep|modules)?|keep|editorconfig|ds_store|idea|vscode|_.*|.*\.swp)",
    re.IGNORECASE,
)
# File -> command that renders its folder. The other files in such a folder are patches or templates.
_RENDERED_BY: Final = {
    "Chart.yaml": "helm template --no-hooks",
    "Kustomization": "kubectl kustomize",
    "kustomization.yaml": "kubectl kustomize",
    "kustomization.yml": "kubectl kustomize",
}


def manifests_in(
    folder: Path, cluster_file: Path, stored: Collection[Path] = ()
) -> tuple[list[Path], list[BakeWarning]]:
    """Return the YAML and JSON files in a folder and its subfolders, sorted by name, and warnings about other entries.

    Args:
        stored: Files in the folder that the secret store has. They and the folder need not exist.

    Raises:
        Malformed: The folder cannot be read, has no manifests, or has files that must not be applied.
    """
    try:
        if cluster_file.resolve().is_relative_to(folder.resolve()):  # the secret store and build/ may be there too
            raise Malformed("it contains the cluster file", "Move the manifests into a directory of their own.")
        entries = list(_walk(folder, folder)) if folder.exists() else []
    except OSError as error:
        raise Malformed(f"{error.filename}: {error.strerror}", "Make the directory readable.") from error
    files = sorted(filter(_is_manifest, {*entries, *stored}))
    if not files:
        raise Malformed("it contains no manifest", f"Add files that end in {', '.join(_SUFFIXES)}, or remove it.")
    return files, [_warning(path) for path in entries if not (_is_manifest(path) or _NO_OBJECTS.fullmatch(path.name))]


def has_manifest(folder: Path) -> bool:
    """Return whether this host has a manifest in a folder. A clone may have only the folder's .gitignore."""
    return any(map(_is_manifest, folder.rglob("*")))


def _is_manifest(path: Path) -> bool:
    return path.suffix.lower() in _SUFFIXES and not path.name.startswith(".")


def _warning(path: Path) -> BakeWarning:
    reason = "begins with a dot" if path.name.startswith(".") else f"ends in none of {', '.join(_SUFFIXES)}"
    text = f"{path}: this is not applied, because the name {reason}. Rename it, or move it out of the directory"
    return BakeWarning(Kind.IGNORED_FILE, text, path.name)


def _walk(folder: Path, top: Path) -> Iterator[Path]:
    """Yield all files, and the hidden directories without their content."""
    for path in folders.entries(folder):
        if path.name in _RENDERED_BY:
            remedy = f"Write the output of `{_RENDERED_BY[path.name]}` to a file, and name that file."
            raise Malformed(f"{path} shows that its directory must be rendered first", remedy)
        if not path.name.startswith(".") and path.is_dir():
            if path.is_symlink():  # it could form a loop
                remedy = "Remove the link, and add its target to extraObjects."
                raise Malformed(f"{path} is a link to a directory", remedy)
            yield from _walk(path, top)
        elif _is_manifest(path) and (reason := links.refusal(path, top)):
            raise Malformed(f"{path} {reason}", links.remedy(path))
        else:
            yield path
