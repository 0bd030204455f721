"""A PostgreSQL server with pgbench's accounts, which supplies its own copy with pg_basebackup."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import yaml

from tests.lab.applications import third_party
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT

CLAIM = "default/data-bank-0"
MANIFEST = Path(__file__).with_name("bank.yaml")
_CLIENT = ("exec", "bank-0", "--", "sh", "-ec", 'PATH=$PATH:$(echo /usr/lib/postgresql/*/bin); exec "$@"', "sh")
_LOAD_S = 3600  # longer than any test needs
# Each transaction of pgbench adds the same amount to an account, a teller, a branch and the history.
_BALANCES = """
SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(tbalance) FROM pgbench_tellers),
    (SELECT sum(bbalance) FROM pgbench_branches), (SELECT coalesce(sum(delta), 0) FROM pgbench_history)
"""


def write(folder: Path, node: str = "") -> list[str]:
    """Write the image and the manifest next to a cluster file, and return the lines for that file.

    Args:
        node: The machine that has to run the server.
    """
    if not (folder / "postgresql.tar").exists():
        third_party.postgresql_image(folder / "postgresql.tar")
    service, server = yaml.safe_load_all(MANIFEST.read_text())
    if node:
        server["spec"]["template"]["spec"]["nodeSelector"] = {"kubernetes.io/hostname": node}
    (folder / "bank.json").write_text(f"{json.dumps(service)}\n{json.dumps(server)}")
    return ["images: [busybox.tar, postgresql.tar]", "extraObjects: [bank.json]"]


def wait_ready(lab: Lab) -> None:
    """Wait until the server answers queries."""
    lab.wait(lambda: sql(lab, "SELECT 1"), BOOT, "PostgreSQL answers")


def create(lab: Lab, scale: int = 1) -> None:
    """Create the tables. Each unit of `scale` adds 100,000 accounts."""
    wait_ready(lab)
    sql(lab, "ALTER SYSTEM SET wal_keep_size = '1GB'")  # `pg_basebackup -X fetch` reads the log only at its end
    sql(lab, "SELECT pg_reload_conf()")
    _run(lab, "pgbench", "--initialize", "--quiet", f"--scale={scale}")


@contextmanager
def under_load(lab: Lab) -> Iterator[None]:
    """Run pgbench from before the block until after it. The server has to run all that time."""
    before = transactions(lab)
    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(_run, lab, "pgbench", "--no-vacuum", "--client=2", "--rate=50", f"--time={_LOAD_S}")
        try:
            lab.wait(lambda: load.done() or transactions(lab) > before, 60, "pgbench runs")
            yield
            assert not load.done(), load.result()
        finally:
            sql(lab, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pgbench'")


def transactions(lab: Lab) -> int:
    """Return the number of transactions that pgbench has committed."""
    return int(sql(lab, "SELECT count(*) FROM pgbench_history"))


def check(lab: Lab) -> int:
    """Wait for the server, and assert that the balances agree and pg_amcheck finds no damage. Return transactions()."""
    wait_ready(lab)
    balances = sql(lab, _BALANCES).split("|")
    assert len(set(balances)) == 1, balances
    _run(lab, "pg_amcheck", "--install-missing", "--heapallindexed")
    return transactions(lab)


def sql(lab: Lab, statement: str) -> str:
    """Run a statement, and return its rows. Columns are separated by `|`."""
    return _run(lab, "psql", "-Atc", statement).strip()


def _run(lab: Lab, *command: str) -> str:
    return lab.kubectl(*_CLIENT, *command, timeout=_LOAD_S).stdout
