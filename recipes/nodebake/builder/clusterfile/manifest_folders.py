"""List the manifests in a folder that extraObjects names."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.util import links

_SUFFIXES: Final = (".yaml", ".yml", ".json")
# File -> command that renders its folder. The other files in such a folder are patches or templates.
_RENDERED_BY: Final = {
    "Chart.yaml": "helm template --no-hooks",
    "Kustomization": "kubectl kustomize",
    "kustomization.yaml": "kubectl kustomize",
    "kustomization.yml": "kubectl kustomize",
}


def manifests_in(folder: Path, cluster_file: Path) -> list[Path]:
    """Return the YAML and JSON files in a folder and its subfolders, sorted by name. Hidden ones are left out.

    Raises:
        Malformed: The folder cannot be read, has no manifests, or has files that must not be applied.
    """
    try:
        if cluster_file.resolve().is_relative_to(folder.resolve()):  # the secret store and build/ may be there too
            raise Malformed("it contains the cluster file", "Move the manifests into a directory of their own.")
        files = list(_walk(folder, folder))
    except OSError as error:
        raise Malformed(f"{error.filename}: {error.strerror}", "Make the directory readable.") from error
    if not files:
        raise Malformed("it contains no manifest", f"Add files that end in {', '.join(_SUFFIXES)}, or remove it.")
    return files


def _walk(folder: Path, top: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if path.name.startswith("."):
            continue
        if path.name in _RENDERED_BY:
            remedy = f"Write the output of `{_RENDERED_BY[path.name]}` to a file, and name that file."
            raise Malformed(f"{path} shows that its directory must be rendered first", remedy)
        if path.is_dir() and path.is_symlink():  # it could form a loop
            raise Malformed(f"{path} is a link to a directory", "Remove the link, and add its target to extraObjects.")
        if path.is_dir():
            yield from _walk(path, top)
        elif path.suffix in _SUFFIXES:
            if reason := links.refusal(path, top):
                raise Malformed(f"{path} {reason}", links.remedy(path))
            yield path
