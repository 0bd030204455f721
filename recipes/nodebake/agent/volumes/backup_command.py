"""Run a pod's backup command on the pod's node."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import IO


@contextmanager
def output(container_id: str, words: Sequence[str]) -> Iterator[IO[bytes]]:
    """Yield a pipe with the command's output. Raise AgentError afterwards if the command has failed."""
    raise NotImplementedError
    yield
