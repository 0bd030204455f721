"""Find the clones from before an update, and compare the volumes with their state of that time."""

from __future__ import annotations

from ..host.system import System
from ..volumes import scan
from ..volumes.calls import FindClones, FoundClone, Question
from ..volumes.directory import Directory
from ..volumes.set_aside import Entry
from ..volumes.swap import Swap
from . import rollback_clones, set_aside_expiry
from .caller import Caller


def find_all(system: System, caller: Caller, request: FindClones) -> dict[str, FoundClone]:
    """Return NAMESPACE/CLAIM -> the answer to its question."""
    with caller.interruptible():
        entries = set_aside_expiry.entries(system)
        return {question.claim: _answer(system, question, entries) for question in request.questions}


def _answer(system: System, question: Question, entries: list[Entry]) -> FoundClone:
    volume = question.volume
    directory = Directory(system, volume.path)
    named = [entry for entry in entries if entry.name == question.clone and rollback_clones.is_intact(system, entry)]
    clone = next((entry for entry in named if entry.volume == volume.path or entry.claim == question.claim), None)
    if directory.is_lost(volume.bound_at):
        unfinished = Swap.read(directory)
        if unfinished and unfinished.source == question.clone:  # only a restore of this clone finishes the swap
            clone = clone or Entry(volume.path, question.clone)
        return FoundClone(clone)
    fingerprint = scan.fingerprint(directory.path, directory.excluded) if question.fingerprint else ""
    return FoundClone(clone, not fingerprint or fingerprint != question.fingerprint)
