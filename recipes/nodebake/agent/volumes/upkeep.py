"""Check the repository, and delete expired copies. No copy is deleted from a damaged repository."""

from __future__ import annotations

import logging
import time

from nodebake.protocol.errors import AgentError

from ..host import generations
from ..kube.client import Api
from . import retention, session
from .repository import REMEDY, Repository, RepositoryError
from .survey import Record

log = logging.getLogger(__name__)

_DAY_S = 24 * 3600
_PARTS = 28  # a daily check reads one of them


def run_if_due(api: Api, repository: Repository) -> None:
    """Call run() once a day. After a finding, read all data, because another part would hide the damage."""
    record = Record.read(api)
    if abs(time.time() - record.checked) > _DAY_S:
        part = int(time.time() // _DAY_S) % _PARTS + 1
        run(api, repository, "1/1" if record.damage else f"{part}/{_PARTS}")


def run(api: Api, repository: Repository, subset: str = "1/1") -> None:
    """Check the structure and a part of the data, and then apply the retention.

    Raises:
        AgentError: The repository is damaged, or cannot be used.
    """
    log.info("checking the repository %s, and reading part %s of its data", repository.name, subset)
    try:
        repository.run("check", "--quiet", f"--read-data-subset={subset}")
    except RepositoryError as error:
        if "repository contains errors" not in error.problem:
            raise
        damage = AgentError(f"the repository {repository.name} is damaged, so copies may be unusable", REMEDY)
        session.note(api, checked=time.time(), damage=str(damage))
        log.warning("%s", error.problem)
        raise damage from error
    session.note(api, damage="")
    generations.check(repository.system)  # without the target, the copies for a rollback would expire
    target = generations.record(repository.system).target
    way_back = target.way_back.number if target and target.way_back else 0
    if expired := retention.expired(repository.copies(), way_back):
        log.info("deleting %d expired copies", len(expired))
        repository.run("forget", "--quiet", *(copy.id for copy in expired))
    repository.run("prune", "--quiet")
    session.note(api, checked=time.time())
