"""The history of a cluster: its generations in a straight line, each as the difference from its parent."""

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from nodebake.protocol.updates.facts import REVOKED, Facts, Topic, reissued, revoked_after
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.receipt import Receipt

Difference = Mapping[str, Mapping[str, str | None]]  # like Facts; None removes a name
ID_DIGITS = 12  # few enough to type. Only the holder of the signing key could search for a collision


def blob_id(digest: str) -> str:
    """Return the short name of a blob in the history. After a collision, machines would ask for a full bundle."""
    return digest[:16]


class Record(NamedTuple):
    """One generation. Its parent is the record before it.

    Attributes:
        second_parent: The installed generation of a lost history, from `after=`.
        accepted: The names from `accept=`.
    """

    generation: Generation
    second_parent: Generation | None
    accepted: tuple[str, ...]
    difference: Difference


@dataclass(frozen=True)
class History:
    """All that the build host knows about earlier builds. Any generation from the base on may be the installed one.

    The base comes from `since=` or from a receipt, which may be forged. Code that deletes, revokes or permits something
    because of the base must therefore use `without_receipt` or first_and_last().

    Attributes:
        records: The oldest comes first.
        since: The number from the last `since=`, or 0.
        store_revision: The revision of the secret store that the last build or `doit rekey` has left.
        rekeyed: The arguments of `doit rekey` since the last generation.
        receipt: The last receipt that `doit update` has taken.
        receipt_base: The number that follows from that receipt. None if `since=` has overruled the receipt.
    """

    records: tuple[Record, ...] = ()
    since: int = 0
    store_revision: str = ""
    rekeyed: tuple[str, ...] = ()
    receipt: Receipt | None = None
    receipt_base: int | None = None

    @property
    def newest(self) -> Generation:
        """The last generation. Its number is 0 before the first build."""
        return self.records[-1].generation if self.records else Generation(0)

    @cached_property
    def facts(self) -> Facts:
        """The facts of the last generation."""
        merged = _merge(record.difference for record in self.records)
        return {topic: _without_removed(values) for topic, values in merged.items()}

    @cached_property
    def parent(self) -> History:
        """The history without its last generation."""
        return replace(self, records=self.records[:-1])

    @property
    def _base_number(self) -> int:
        return self.since if self.receipt_base is None else self.receipt_base

    def with_since(self, number: int) -> History:
        """Return the history with a base that the operator has named."""
        return replace(self, since=number, receipt_base=None)

    @cached_property
    def without_receipt(self) -> History:
        """The history with the last base that the operator has named."""
        return self if self.receipt_base is None else self.with_since(self.since)

    @cached_property
    def base(self) -> History:
        """The history up to the generation that the cluster is known to have reached."""
        older = [record for record in self.records[1:] if record.generation.number <= self._base_number]
        return replace(self, records=self.records[: len(older) + 1])

    @property
    def after_base(self) -> tuple[Record, ...]:
        return self.records[len(self.base.records) :]

    @property
    def is_base_known(self) -> bool:
        """False while the cluster may still run a generation of a lost history."""
        return all(record.generation.number <= self._base_number for record in self.records if record.second_parent)

    @property
    def lineage(self) -> Lineage:
        """The last generation with its ancestors."""
        return self._lineages[-1] if self.records else Lineage(self.newest)

    @cached_property
    def _lineages(self) -> list[Lineage]:
        """The lineage of each record."""
        lineages = []
        ancestors = frozenset[str]()
        adopted = frozenset[str]()
        for record in self.records:
            if record.second_parent:
                adopted |= {record.second_parent.digest}
            lineages.append(Lineage(record.generation, ancestors, adopted))
            ancestors |= {record.generation.digest}
        return lineages

    def knows(self, generation: Generation) -> bool:
        """Return whether a generation is a record, or the second parent of a record."""
        return any(
            generation.digest == record.generation.digest or generation == record.second_parent
            for record in self.records
        )

    def last_change(self, names: Collection[tuple[str, str]]) -> Lineage:
        """Return the last generation that changed one of these (topic, name). A second parent may differ in all."""
        for record, lineage in zip(reversed(self.records), reversed(self._lineages), strict=True):
            if record.second_parent or any(name in record.difference.get(topic, ()) for topic, name in names):
                return lineage
        return self.lineage

    def first_and_last(self, topic: str) -> tuple[dict[str, str], dict[str, str]]:
        """Return the first and the last value of each name that a generation from the base on has had in a topic.

        A receipt can only make a guard stricter. So the last values cover the bases with and without the receipt, and
        a name has a first value only if both bases agree on that value.
        """
        first, last = self._first_and_last(topic)
        if self.receipt_base is None:
            return first, last
        named_first, named_last = self.without_receipt.first_and_last(topic)
        return {name: value for name, value in first.items() if named_first.get(name) == value}, named_last | last

    def _first_and_last(self, topic: str) -> tuple[dict[str, str], dict[str, str]]:
        first: dict[str, str] = {}
        last: dict[str, str] = {}
        for values in self._values_from_base(topic):
            first = values | first
            last |= values
        return first, last

    def last_values(self, topic: str) -> dict[str, str]:
        """Return the last value of each name that any generation has had in a topic."""
        last: dict[str, str] = {}
        for record in self.records:
            last |= _without_removed(record.difference.get(topic, {}))
        return last

    def held_since_base(self, topic: str) -> set[str]:
        """Return the names in a topic that each present holder has had in every generation from the base on.

        The topic's values are lists of holders, separated by spaces.
        """
        holders = {name: set(value.split()) for name, value in self.facts.get(topic, {}).items()}
        base = self.base.facts.get(topic, {})
        held = holders.keys() & base.keys()
        for values in (base, *(record.difference.get(topic, {}) for record in self.after_base)):
            held -= {name for name in held & values.keys() if holders[name] - set((values[name] or "").split())}
        return held

    def with_store(self, revision: str, rekeyed: Iterable[str]) -> History:
        """Return the history after a change of the secret store."""
        return replace(self, store_revision=revision, rekeyed=tuple(sorted({*self.rekeyed, *rekeyed})))

    def revoked_among(self, credentials: Facts) -> list[str]:
        """Return the names of the credentials that a generation has revoked, or `doit rekey` since then."""
        rekeyed = set(self.rekeyed)
        valid = {
            topic: {name: value for name, value in self.facts.get(topic, {}).items() if name not in rekeyed}
            for topic in credentials
        }
        return reissued({REVOKED: revoked_after(self.facts, valid)}, credentials)

    def extended(
        self,
        facts: Facts,
        *,
        rounds: int = 0,
        second_parent: Generation | None = None,
        accepted: Iterable[str] = (),
        reinstated: Collection[str] = (),
    ) -> History:
        """Return the history with one more generation.

        Args:
            facts: All topics except REVOKED, which follows from the parent.
            rounds: How many numbers stay free below the generation's own, for the rounds of key rotations.
            reinstated: Machines whose credentials in `facts` are no longer revoked. A cluster that knows of the
                revocation refuses the generation.
        """
        revoked = revoked_after(self.facts, facts)
        for name in reinstated:
            valid = [facts[topic].get(name) for topic in (Topic.CREDENTIALS, Topic.KEYS)]
            revoked[name] = " ".join(value for value in revoked[name].split() if value not in valid)
        facts = {**facts, REVOKED: {name: values for name, values in revoked.items() if values}}
        number = max(self.newest, second_parent or self.newest).number + rounds + 1
        record = Record(Generation(number), second_parent, tuple(sorted(accepted)), _difference(self.facts, facts))
        digest = hashlib.sha256(json.dumps([self.newest, record], sort_keys=True).encode()).hexdigest()
        record = record._replace(generation=Generation(number, digest[:ID_DIGITS]))
        return replace(self, records=(*self.records, record), rekeyed=())

    def _values_from_base(self, topic: str) -> Iterator[dict[str, str]]:
        yield dict(self.base.facts.get(topic, {}))
        for record in self.after_base:
            yield _without_removed(record.difference.get(topic, {}))


def _merge(differences: Iterable[Difference]) -> Difference:
    merged: dict[str, dict[str, str | None]] = {}
    for difference in differences:
        for topic, values in difference.items():
            merged.setdefault(topic, {}).update(values)
    return merged


def _without_removed(values: Mapping[str, str | None]) -> dict[str, str]:
    return {name: value for name, value in values.items() if value is not None}


def _difference(before: Facts, after: Facts) -> Difference:
    difference = {}
    for topic in before.keys() | after.keys():
        new = after.get(topic, {})
        if changed := before.get(topic, {}).items() ^ new.items():
            difference[topic] = {name: new.get(name) for name, _ in changed}
    return difference
