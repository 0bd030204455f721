"""List the files in a directory that `images` names."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from nodebake.builder.clusterfile import image_paths
from nodebake.builder.clusterfile.fields import Malformed
from nodebake.builder.util import links

_LFS_POINTER: Final = b"version https://git-lfs."  # git-lfs, docs/spec.md
_LFS_POINTER_BYTES: Final = 1024  # a pointer is smaller


def files_in(folder: Path, cluster_file: Path) -> list[Path]:
    """Return the files in a directory and its subdirectories, sorted by name.

    Hidden files and directories are left out: .git has a second copy of each file, and may have a token.

    Raises:
        Malformed: The directory cannot be read, has no files, or has entries that must not be packed.
    """
    if not folder.is_dir():
        raise Malformed("there is no such directory", "Correct the path. For a reference, remove name.")
    try:
        if cluster_file.resolve().is_relative_to(folder.resolve()):  # the secret store and build/ may be there too
            raise Malformed("it contains the cluster file", "Move the files into a directory of their own.")
        files = list(_walk(folder, folder))
    except OSError as error:
        raise Malformed(f"{error.filename}: {error.strerror}", "Make it readable.") from error
    if not files:
        raise Malformed("it contains no file that is not hidden", "Add the files, or remove the entry.")
    for file in files:
        is_candidate = file.parent == folder and image_paths.has_archive_suffix(file.name)
        if is_candidate and image_paths.begins_like_image_archive(file):
            raise Malformed(
                f"{file.name} is an image archive, which pods could only mount as a file",
                "To use the images in the archives, remove name. To mount an archive, move it into a subdirectory.",
            )
    return files


def _walk(folder: Path, top: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if path.name.startswith("."):
            continue
        if "\\" in path.name or not path.name.isprintable():
            raise Malformed(f"the name {path.name!r} has a backslash or an unprintable character", "Rename it.")
        is_folder = path.is_dir()
        if reason := "is a link to a directory" if is_folder and path.is_symlink() else links.refusal(path, top):
            remedy = "Remove it. If all links lead to files that are not secret, use a copy from cp -RL instead."
            raise Malformed(f"{path} {reason}", remedy)
        if is_folder:
            yield from _walk(path, top)
            continue
        with path.open("rb") as file:
            if path.stat().st_size < _LFS_POINTER_BYTES and file.read().startswith(_LFS_POINTER):
                raise Malformed(f"{path} is only a pointer of Git LFS", "Run git lfs pull in its repository.")
        yield path
