"""Extract single files from upstream's archives."""

import shutil
from collections.abc import Mapping
from pathlib import Path

from nodebake.builder.sources.cache import Cache
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol.untrusted import InvalidArchive, members, opened


def unpack(archive: Path, names: Mapping[str, str], cache: Cache) -> dict[str, str]:
    """Extract files from a tar or tar.gz archive into the cache.

    The paths in the archive never decide where a file is written.

    Args:
        archive: The archive, which is untrusted input.
        names: Path in the archive -> name in the result.
        cache: Receives the files.

    Returns:
        Name -> SHA-256 in hex. Files that the archive lacks are left out.

    Raises:
        BakeError: The archive is damaged or too large, or a requested member is not a regular file.
    """
    digests: dict[str, str] = {}
    try:
        with opened(archive) as tar:
            for entry in members(tar):
                name = names.get(entry.name.removeprefix("./"))
                if name is None:
                    continue
                content = tar.extractfile(entry) if entry.isreg() else None
                if content is None or name in digests:
                    raise InvalidArchive(f"{entry.name} is not a regular file, or occurs twice")
                with cache.temporary() as temp:
                    with temp.open("wb") as file:
                        shutil.copyfileobj(content, file)
                    digests[name] = hash_file(temp)
                    cache.add(temp, digests[name])
                if len(digests) == len(names):
                    break
    except InvalidArchive as error:
        raise BakeError(f"cannot unpack the archive: {error}", where=archive) from error
    return digests
