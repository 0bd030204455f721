"""The program `find-clones`, which compares volumes with their state before an update. before_update.py runs it."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from functools import partial

from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ..host.system import System
from . import expiry, keeper, still
from .channel import Link
from .directory import Directory, LocalVolume
from .set_aside import Entry
from .swap import Swap


@dataclass(frozen=True)
class Question:
    """The present volume of NAMESPACE/CLAIM, with the name of its clone and its earlier fingerprint, or ""."""

    claim: str
    volume: LocalVolume
    clone: str
    fingerprint: str


@dataclass(frozen=True)
class Request:
    """The questions for one node."""

    questions: list[Question]


@dataclass(frozen=True)
class Answer:
    """The clone if it is intact, and whether the volume may have changed."""

    clone: Entry | None = None
    has_changed: bool = True


def main() -> None:
    """Answer the questions of a request."""
    Link.serve(Reader(Request, "the control plane's request", "Update all machines"), partial(_answer_all, System()))


def _answer_all(system: System, link: Link, request: Request) -> Json:
    with link.interruptible():
        entries = expiry.entries(system)
        return {question.claim: asdict(_answer(system, question, entries)) for question in request.questions}


def _answer(system: System, question: Question, entries: list[Entry]) -> Answer:
    volume = question.volume
    directory = Directory(system, volume.path)
    named = [entry for entry in entries if entry.name == question.clone and keeper.is_intact(system, entry)]
    clone = next((entry for entry in named if entry.volume == volume.path or entry.claim == question.claim), None)
    if directory.is_lost(volume.bound_at):
        unfinished = Swap.read(directory)
        if unfinished and unfinished.source == question.clone:  # only a restore of this clone finishes the swap
            clone = clone or Entry(volume.path, question.clone)
        return Answer(clone)
    fingerprint = still.fingerprint(directory.path, directory.excluded) if question.fingerprint else ""
    return Answer(clone, not fingerprint or fingerprint != question.fingerprint)
