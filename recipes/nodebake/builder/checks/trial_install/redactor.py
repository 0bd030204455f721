"""Keep the results of a chart's `lookup` out of errors and warnings.

A chart can encode a secret in any way, so searching for the secret is futile. Instead, a text counts as secret if a
chart has rendered it with access to the site's objects, but not in isolation.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from nodebake.builder.model.settings import leaves
from nodebake.builder.util.errors import BakeError, single_errors
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.kubernetes import kubeyaml

_WINDOW: Final = 6  # characters. Messages quote and shorten texts, so whole texts would not match
_HIDDEN: Final = "\0"


class Redactor:
    """Collects Helm's output, and redacts messages."""

    def __init__(self) -> None:
        self._public: set[str] = set()
        self._suspect: set[str] = set()

    def allow(self, text: str) -> None:
        """Add a text that cannot depend on the site's objects."""
        self._public |= _documents(text)

    def watch(self, output: str) -> None:
        """Add YAML documents that a chart has rendered with access to the site's objects."""
        for document in _documents(output) - self._public:
            texts = {document}
            with suppress(kubeyaml.Malformed):  # YAML's escapes change a text
                for path, value in leaves([item for _, item in kubeyaml.parse(document).objects]):
                    texts.update(map(str, (*path, value)))
            self._suspect.add(_HIDDEN.join(texts))

    def text(self, message: str) -> str:
        """Return a message with "..." for the words that may come from `lookup`."""
        characters = list(message)
        for start in range(len(message) - _WINDOW + 1):
            window = message[start : start + _WINDOW]
            if any(window in text for text in self._suspect) and not any(window in text for text in self._public):
                characters[start : start + _WINDOW] = _HIDDEN * _WINDOW
        return re.sub(rf"\w*{_HIDDEN}[\w{_HIDDEN}]*", "...", "".join(characters))

    def warning(self, warning: BakeWarning) -> BakeWarning:
        return BakeWarning(warning.kind, self.text(warning.text), self.text(warning.subject))

    @contextmanager
    def errors(self) -> Iterator[None]:
        """Redact the errors that a block raises."""
        try:
            yield
        except BakeError as raised:
            for error in single_errors(raised):
                error.problem = self.text(error.problem)
                error.remedy = error.remedy and self.text(error.remedy)
                if isinstance(error.where, str):
                    error.where = self.text(error.where)
            raise


def _documents(output: str) -> set[str]:
    return {document.strip() for document in re.split(r"(?m)^---$", output)}
