"""A client outside the cluster, which writes to the server of bank.py and records the acknowledged writes."""

import time
from itertools import pairwise

from nodebake.builder.model.resources import resource
from tests.lab.backup import bank
from tests.lab.harness import checks
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT

_PORT = 30432
# A write is its time in seconds since 1970. All machines have the host's clock. psql prints a row after its commit.
_WRITE = r"INSERT INTO writes VALUES (extract(epoch FROM clock_timestamp())) RETURNING time \watch 0.1"
_KEEP_WRITING = 'while sleep 1; do echo "$2" | psql -qAt "$1" 2>/dev/null; done'
_TIMEOUTS = "connect_timeout=2 keepalives_idle=2 keepalives_interval=1 tcp_user_timeout=5000"


class Client:
    """Inserts rows through a NodePort on the virtual IP, until the lab ends."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._log = lab.folder / "bank-writes.log"
        self._given_up: set[str] = set()
        bank.sql(lab, "CREATE TABLE writes (time numeric PRIMARY KEY)")
        spec = {"type": "NodePort", "selector": {"app": "bank"}, "ports": [{"port": 5432, "nodePort": _PORT}]}
        checks.apply(lab, resource("v1", "Service", "bank-outside", spec=spec))
        connection = f"host={lab.cluster.vip} port={_PORT} user=bank password=bank {_TIMEOUTS}"
        with self._log.open("wb") as log:
            lab.namespaces.start(["sh", "-c", _KEEP_WRITING, "sh", connection, _WRITE], stdout=log)

    def wait_write(self, since: float) -> float:
        """Wait for a write after a time, and return the time of the first one."""

        def later_writes() -> list[float]:
            return [write for write in map(float, self._acknowledged()) if write > since]

        return self._lab.wait(later_writes, BOOT, "a write succeeds")[0]

    def longest_gap(self) -> float:
        """Return the most seconds between two writes."""
        return max(later - earlier for earlier, later in pairwise(map(float, self._acknowledged())))

    def newly_lost(self) -> list[float]:
        """Wait for a write, and return the acknowledged writes that the server has lost since the last call."""
        self.wait_write(time.time())
        expected = set(self._acknowledged()) - self._given_up
        lost = expected - set(bank.sql(self._lab, "TABLE writes").splitlines())
        self._given_up |= lost
        return sorted(map(float, lost))

    def _acknowledged(self) -> list[str]:
        complete_lines = self._log.read_text().split("\n")[:-1]
        return list(filter(None, complete_lines))
