"""Refuse a Namespace whose annotations for backups the machines could not read."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.render import kinds
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.backups import claims, intervals
from nodebake.protocol.types import Json

# An example of an annotation -> the function with which the machines read it
_READERS: dict[str, Callable[[Json], object]] = {
    f"{claims.INTERVAL}: 30m": partial(claims.interval, default=intervals.DEFAULT),
    f"{claims.LIMIT}: 200Gi": claims.limit,
    f"{claims.PAUSE}: 20s": claims.pause_s,
}


def errors(manifests: Iterable[Manifest]) -> Iterator[BakeError]:
    """Yield an error for each malformed annotation."""
    for manifest in manifests:
        if kinds.group_kind(manifest.content) != ("", "Namespace"):
            continue
        for example, read in _READERS.items():
            try:
                read(manifest.content)
            except ValueError as error:
                problem = f"cannot back up the data in {kinds.title(manifest.content)}: {error}"
                yield BakeError(problem, where=manifest.where, remedy=f"write a value such as {example}")
