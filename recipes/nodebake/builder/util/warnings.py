"""Named warnings, which the operator can acknowledge."""

import difflib
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from nodebake.builder.util.warning_kinds import Group, Kind

_KINDS = {kind.value: kind for kind in Kind}


class BakeWarning(NamedTuple):
    """A problem that the operator may accept.

    Attributes:
        text: Place, problem and remedy. The report repeats the text, so it has no secret and no temporary path.
        subject: Tells the warnings of one kind apart. Cluster files contain subjects, so keep their form.
    """

    kind: Kind
    text: str
    subject: str = ""

    @classmethod
    def from_json(cls, row: Sequence[str]) -> BakeWarning:
        """Return the warning that json.dumps() has written as a list."""
        kind, text, subject = row
        return cls(_KINDS[kind], text, subject)

    @property
    def name(self) -> str:
        """KIND or KIND:SUBJECT, for acknowledgedWarnings."""
        return f"{self.kind}:{self.subject}" if self.subject else self.kind.value

    @property
    def stops(self) -> bool:
        """True if the build must stop until the operator acknowledges the warning."""
        return self.kind.group is Group.STOP

    def __str__(self) -> str:
        return f"{self.text} [{self.name}]"

    def matches(self, names: Collection[str]) -> bool:
        """Return whether the names include the warning's whole name or its kind."""
        return self.kind in names or f"{self.kind}:{self.subject}" in names


def has_known_kind(name: str) -> bool:
    """Return whether a name for acknowledgedWarnings begins with a kind of warning."""
    return name.partition(":")[0] in _KINDS


def similar_name(name: str) -> str | None:
    """Return the name that the operator has probably meant. A wrong guess would silence another warning."""
    kind, colon, subject = name.partition(":")
    kind = kind.strip().lower()
    if close := difflib.get_close_matches(kind, _KINDS, n=1, cutoff=0.85):
        return f"{close[0]}{colon}{subject}"
    fixed_subjects = {word: other for other in Kind for word in re.findall(r"`([a-z-]+)`(?=,| or|$)", other.subject)}
    word = max((word for word in fixed_subjects if f"-{word}-" in f"-{kind}-"), key=len, default="")
    # "missing" is also a subject, but most names with that word mean something else.
    is_plausible = word and not kind.startswith(f"{word}-")
    return f"{fixed_subjects[word]}:{word}" if is_plausible else None


@dataclass
class WarningLog:
    """The warnings of one run.

    Attributes:
        acknowledged_names: The value of acknowledgedWarnings.
        entries: All warnings so far, in order and with repetitions.
        is_deferred: Whether the caller prints the warnings later, as a build does at its end.
    """

    acknowledged_names: Collection[str] = ()
    entries: list[BakeWarning] = field(default_factory=list)
    is_deferred: bool = False

    def add(self, warning: BakeWarning) -> bool:
        """Record a warning. Return whether to print it now. A stop is printed later, as an error."""
        is_new = warning not in self.entries
        self.entries.append(warning)
        return is_new and not (self.is_deferred or warning.stops or warning.matches(self.acknowledged_names))

    def select(self, *, acknowledged: bool) -> list[BakeWarning]:
        """Return the acknowledged warnings, or the open ones that let the build pass."""
        return [entry for entry in self._sorted(acknowledged) if acknowledged or not entry.stops]

    def stops(self) -> list[BakeWarning]:
        """Return the open warnings that stop the build."""
        return [entry for entry in self._sorted(acknowledged=False) if entry.stops]

    def _sorted(self, acknowledged: bool) -> list[BakeWarning]:
        """Return each warning once, sorted by name."""
        selected = {entry for entry in self.entries if entry.matches(self.acknowledged_names) == acknowledged}
        return sorted(selected, key=lambda entry: (entry.name, entry.text))
