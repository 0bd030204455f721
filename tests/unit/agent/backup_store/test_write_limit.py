"""The room that a copy may take on a nearly full disk."""

from types import SimpleNamespace

import pytest

from nodebake.agent.backup_store.write_limit import RESERVE, Allowance
from nodebake.protocol.errors import AgentError

GB = 10**9


@pytest.fixture
def allowance(tmp_path):
    """Return a factory for a disk with 5 GB of room, on which the repository "large" has 100 GB."""
    pack = tmp_path / "large/data/00/pack"
    pack.parent.mkdir(parents=True)
    with pack.open("wb") as file:
        file.truncate(100 * GB)
    target = SimpleNamespace(
        disk=tmp_path,
        space=lambda: SimpleNamespace(free=RESERVE + 5 * GB, total=1000 * GB),
        restic_variables=lambda name: {"RESTIC_REPOSITORY": tmp_path / name},
    )
    return lambda name, *siblings: Allowance(SimpleNamespace(target=target, name=name), None, siblings)


def test_all_repositories_of_a_namespace_count(allowance):
    allowance("new").admit(GB)
    with pytest.raises(AgentError, match="its namespace's copies take 100000 MB"):
        allowance("new", "removed", "large").admit(GB)


def test_a_large_namespace_may_add_a_little_however_many_claims_it_has(allowance):
    job = allowance("large")
    job.admit(40_000_000)
    with pytest.raises(AgentError, match="too full"):
        job.admit(40_000_000)
    with pytest.raises(AgentError, match="too full"):
        allowance("large", "second").admit(40_000_000)
