"""A database with three instances under CloudNativePG, and a client that records its acknowledged writes."""

import base64
import json
import shutil
import time
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.lab.applications import third_party
from tests.lab.harness import checks, rootfs
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT
from tests.support import upstream

NAMESPACE = "plant"
INSTANCES = 3
_POLL_S = 2  # frequent calls of kubectl would slow the machines down
# A write is its time in seconds since 1970, which stays unique after a restore. All machines have the host's clock.
_CREATE = "CREATE TABLE writes (time numeric PRIMARY KEY)"
_WRITE = r"INSERT INTO writes VALUES (extract(epoch FROM clock_timestamp())) RETURNING time \watch 0.1"
# psql prints a row only after its commit, which waits for a replica.
_KEEP_WRITING = 'while sleep 1; do echo "$2" | psql -qAt "$1" 2>/dev/null; done'


class Version(NamedTuple):
    """A version of the Helm chart, and of the operator in it."""

    chart: str
    operator: str


OLD = Version("0.29.2", "1.30.2")
NEW = Version("0.30.0", "1.31.0")


def write(folder: Path, version: Version) -> list[str]:
    """Write the images and plant.yaml next to a cluster file. Return the lines for that file, except `extraObjects`."""
    shutil.copy(Path(__file__).with_name("plant.yaml"), folder)
    if not (folder / "postgresql.tar").exists():
        third_party.postgresql_15_image(folder / "postgresql.tar")
    operator = third_party.cloudnative_pg_image(folder / f"operator-{version.operator}.tar", version.operator)
    chart = upstream.file(f"charts/cloudnative-pg-{version.chart}.tgz")
    release = {"name": "cnpg", "namespace": "cnpg-system", "chart": str(chart)}
    return [f"images: [postgresql.tar, {operator.name}]", f"helmCharts: [{json.dumps(release)}]"]


def instances(lab: Lab) -> dict[str, dict[str, Any]]:
    """Return the database's pods by name."""
    pods = checks.items(lab, "-n", NAMESPACE, "pods", "--selector=cnpg.io/podRole=instance")
    return {pod["metadata"]["name"]: pod for pod in pods}


def primary(lab: Lab) -> str:
    """Return the name of the primary's pod."""
    return _status(lab)["currentPrimary"]


def wait_healthy(lab: Lab, version: Version) -> None:
    """Wait until this version of the operator has created all instances, and both replicas follow the primary."""

    def is_healthy() -> bool:
        time.sleep(_POLL_S)
        if _status(lab).get("phase") != "Cluster in healthy state":
            return False
        pods = [pod for pod in instances(lab).values() if "deletionTimestamp" not in pod["metadata"]]
        images = [pod["spec"]["initContainers"][0]["image"] for pod in pods if checks.condition(pod, "Ready")]
        if [image.rpartition(":")[2] for image in images] != [version.operator] * INSTANCES:
            return False
        return sql(lab, primary(lab), "SELECT state FROM pg_stat_replication") == ["streaming"] * (INSTANCES - 1)

    lab.wait(is_healthy, 2 * BOOT, f"the database is healthy under the operator {version.operator}")


def is_managed_by(lab: Lab, version: Version) -> bool:
    """Return whether this version of the operator was the last to update the database's ServiceAccount."""
    time.sleep(_POLL_S)
    annotations = checks.get(lab, "-n", NAMESPACE, "serviceaccount", "db")["metadata"]["annotations"]
    return annotations["cnpg.io/operatorVersion"] == version.operator


def return_the_token(lab: Lab) -> None:
    """Undo a change of the new operator that the old one neither undoes nor tolerates.

    Version 1.31 sets `automountServiceAccountToken: false` in the ServiceAccount, and the pods of 1.30 then crash.
    """
    lab.kubectl("-n", NAMESPACE, "patch", "serviceaccount", "db", '--patch={"automountServiceAccountToken": null}')
    for name, pod in instances(lab).items():
        if not any(volume["name"].startswith("kube-api-access") for volume in pod["spec"]["volumes"]):
            lab.kubectl("-n", NAMESPACE, "delete", "pod", name, "--now", timeout=BOOT)


def sql(lab: Lab, pod: str, *statements: str) -> list[str]:
    """Run statements in the application's database, and return the rows."""
    options = [f"--command={statement}" for statement in statements]
    command = ("exec", pod, "--container=postgres", "--", "psql", "-qAt", "app", *options)
    return lab.kubectl("-n", NAMESPACE, *command).stdout.splitlines()


def _status(lab: Lab) -> dict[str, Any]:
    return checks.get(lab, "-n", NAMESPACE, "clusters.postgresql.cnpg.io", "db").get("status", {})


class Writer:
    """A client that inserts rows until the lab ends, always with its first password and node port.

    The client runs on the lab's switch, so that it survives reboots and the deletion of the namespace.
    """

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._log = lab.folder / "plant-writes.log"
        self._given_up: set[str] = set()
        self._checked_at = time.time()
        sql(lab, primary(lab), "SET ROLE app", _CREATE)
        password = base64.b64decode(checks.get(lab, "-n", NAMESPACE, "secret", "db-app")["data"]["password"]).decode()
        port = checks.get(lab, "-n", NAMESPACE, "service", "outside")["spec"]["ports"][0]["nodePort"]
        hosts = ",".join(str(node.address) for node in lab.cluster.nodes)
        timeouts = "connect_timeout=2 keepalives_idle=2 keepalives_interval=1 tcp_user_timeout=5000"
        connection = f"host={hosts} port={port} user=app password={password} {timeouts}"
        in_image = ["chroot", rootfs.obtain(third_party.POSTGRESQL_15), "env", "-i", third_party.POSTGRESQL_15_PATH]
        with self._log.open("wb") as log:
            lab.namespaces.start([*in_image, "sh", "-c", _KEEP_WRITING, "sh", connection, _WRITE], stdout=log)

    def check(self, copy_started: float | None = None) -> str:
        """Assert that the database accepts writes, and that each instance has all acknowledged writes.

        Args:
            copy_started: After a restore, the time at which its backup began. Later writes may be lost.

        Returns:
            The numbers of writes, and the longest time without a write since the last check.
        """
        lab = self._lab
        now = time.time()
        lab.wait(lambda: any(float(write) > now for write in self._acknowledged()[-1:]), BOOT, "a write succeeds")
        acknowledged = self._acknowledged()
        expected = set(acknowledged) - self._given_up
        lost = expected - set(sql(lab, primary(lab), "TABLE writes"))
        forbidden = {write for write in lost if copy_started is None or float(write) < copy_started}
        assert not forbidden, f"{len(forbidden)} acknowledged writes are lost, from {min(forbidden)} on"
        assert copy_started is None or lost, "the restore has not returned the data of the copy"
        self._given_up |= lost
        for pod in instances(lab):
            self._wait_replicated(pod, expected - lost)
        gaps = [later - earlier for earlier, later in pairwise(map(float, acknowledged)) if later > self._checked_at]
        self._checked_at = time.time()
        return f"{len(acknowledged)} writes so far, {len(lost)} lost now, longest gap {max(gaps, default=0):.1f} s"

    def _wait_replicated(self, pod: str, writes: set[str]) -> None:
        self._lab.wait(lambda: writes <= set(sql(self._lab, pod, "TABLE writes")), 60, f"{pod} has all writes")

    def _acknowledged(self) -> list[str]:
        complete_lines = self._log.read_text().split("\n")[:-1]
        return list(filter(None, complete_lines))
