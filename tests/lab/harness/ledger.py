"""Write to a cluster from outside of its machines, and check at any time that no acknowledged write is lost."""

import base64
import sys
import time
from pathlib import Path

import yaml

from nodebake.builder.model.cluster import Cluster
from tests.lab.harness.lab import Lab

_WRITER = Path(__file__).with_name("writer.py")
_TIMEOUT_S = 120


def _writer_command(cluster: Cluster, admin_conf: Path, folder: Path) -> list[str]:
    """Return the command that writes to all API servers. Its credentials are put into the folder."""
    urls = ",".join(f"https://{node.address}:6443" for node in cluster.control_planes)
    return [sys.executable, str(_WRITER), urls, *map(str, _write_credentials(admin_conf, folder))]


def _write_credentials(admin_conf: Path, folder: Path) -> list[Path]:
    """Write the CA's certificate, and the administrator's certificate and key. Return the three files."""
    config = yaml.safe_load(admin_conf.read_text())
    fields = config["clusters"][0]["cluster"] | config["users"][0]["user"]
    files = []
    for name in ("certificate-authority-data", "client-certificate-data", "client-key-data"):
        file = folder / name
        file.touch(mode=0o600)
        file.write_bytes(base64.b64decode(fields[name]))
        files.append(file)
    return files


class Ledger:
    """A client that creates ConfigMaps until the lab ends, and the record of the writes that were acknowledged.

    The client runs on the lab's switch, so that it survives the loss of any machine.
    """

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._log = lab.folder / "writes.log"
        self._rewound: list[tuple[float, float]] = []
        with self._log.open("wb") as log:
            lab.namespaces.start(_writer_command(lab.cluster, lab.admin_conf, lab.folder), stdout=log)

    def acknowledged(self) -> dict[int, float]:
        """Return the number of each acknowledged write, and its time in seconds since 1970."""
        complete_lines = self._log.read_text().split("\n")[:-1]
        results = [line.split(" ", 2) for line in complete_lines]
        return {int(number): float(seconds) for seconds, number, outcome in results if outcome == "ok"}

    def rewind(self, backup_started: float, restore_ended: float) -> None:
        """Allow the loss of the writes between these two times (seconds since 1970), which a restore undoes."""
        self._rewound.append((backup_started, restore_ended))

    def check(self) -> int:
        """Assert that the cluster accepts writes, and has every acknowledged write. Return their number."""
        now = time.time()
        self._lab.wait(lambda: max(self.acknowledged().values(), default=0) > now, _TIMEOUT_S, "a write succeeds")
        expected = {
            number
            for number, seconds in self.acknowledged().items()
            if not any(start <= seconds <= end for start, end in self._rewound)
        }
        lost = expected - self._lab.wait(self._stored, _TIMEOUT_S, "the API server lists the writes")
        assert not lost, f"{len(lost)} acknowledged writes are lost, from write-{min(lost)} on"
        return len(expected)

    def _stored(self) -> set[int]:
        names = self._lab.kubectl("get", "configmaps", "--selector=app=writer", "--output=name").stdout.split()
        return {int(name.rpartition("-")[2]) for name in names}
