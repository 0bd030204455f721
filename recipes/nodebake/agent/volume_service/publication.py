"""Keep a text in a file for `nodebake status`, and in an annotation of this machine's Node for the control planes."""

from __future__ import annotations

import json
import logging
import time

from nodebake.protocol.backups import claims

from ..host.files import write_atomic
from ..host.system import System
from ..kube.as_node import connect_as_node
from ..kube.client import MERGE, ApiError
from ..kube.resources import NODES

log = logging.getLogger(__name__)

_COMPARE_S = 300  # a restore of etcd, or a new Node, changes the annotation


class Publication:
    """One published text.

    Args:
        system: This machine.
        node: The name of its Node.
        annotation: The key of the annotation.
        file: The path of the file.
    """

    def __init__(self, system: System, node: str, annotation: str, file: str) -> None:
        self._system = system
        self._path = f"{NODES}/{node}"
        self._annotation = annotation
        self._file = file
        self._compare_due = 0.0
        self._published: str | None = None

    def update(self, text: str) -> None:
        """Publish the text if it has changed. "" removes the annotation. After a failure, the next call tries again."""
        if text != (self._system.text(self._file) or ""):
            write_atomic(self._system.path(self._file), text, mode=0o644)
        if text != self._published or time.monotonic() > self._compare_due:
            self._annotate(text)

    def _annotate(self, text: str) -> None:
        try:
            with connect_as_node(self._system) as connection:
                node = json.loads(connection.exchange("GET", f"{self._path}?resourceVersion=0").checked())
                if claims.annotations_of(node).get(self._annotation, "") != text:
                    patch = json.dumps({"metadata": {"annotations": {self._annotation: text or None}}}).encode()
                    connection.exchange("PATCH", self._path, patch, {"Content-Type": MERGE}).checked()
        except (OSError, ApiError, ValueError) as error:  # `nodebake status` reports an API that does not answer
            log.debug("cannot publish %s: %s", self._annotation, error)
        else:
            self._published = text
            self._compare_due = time.monotonic() + _COMPARE_S
