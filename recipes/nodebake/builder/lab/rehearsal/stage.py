"""Boot the machines of a rehearsal, and watch their workloads.

Unlike `doit lab`, a rehearsal has no route from the host. So the host or another lab may use the same addresses.
"""

from __future__ import annotations

import json
import time
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from nodebake.builder.lab import background
from nodebake.builder.lab.host import LabError, wait
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.lab.rehearsal.settling import Settling
from nodebake.builder.lab.rehearsal.verdicts import Images, Snapshot, Status, Verdict
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.types import Json

_LOG_LINES = 10
_POLL_S = 3
# Arguments of `kubectl get`. The controller's records come first, so that the workloads that they announce are seen.
_QUERIES = (
    "configmaps nodebake-inventory nodebake-charts --namespace=kube-system --ignore-not-found",
    "deployments.apps,statefulsets.apps,daemonsets.apps,cronjobs.batch,jobs.batch,pods,pvc,sc,nodes,events -A",
)


class Stage:
    """The running lab of a rehearsal. Its methods raise BakeError if the lab itself fails.

    Args:
        build: The folder of the built cluster.
        cluster: The result of miniature.derive().
        system: The operating system image.
        disks: The lab's folder, from runs.isolated().
        namespaces: The lab's namespaces.
    """

    def __init__(self, build: Path, cluster: Cluster, system: Path, disks: Path, namespaces: Namespaces) -> None:
        self._namespaces = namespaces
        self._machines = background.boot(build, cluster, system, disks, namespaces)
        listing = build / "lab/processes"
        self._supervise = partial(background.supervise_machines, self._machines, namespaces.pid, listing)
        self._kubectl = [
            "env",
            "--ignore-environment",  # it may name a proxy, which the lab cannot reach
            str(background.write_kubectl(build)),
            f"--kubeconfig={build / cluster.admins[0]}.conf",
            f"--server=https://{cluster.control_planes[0].address}:6443",
            f"--cache-dir={build}/lab/cache",
        ]

    def wait_for_nodes(self, logs: Path) -> None:
        """Wait until all nodes have joined. They may need a workload, the pod network, to become Ready."""
        read_nodes = partial(self._get, "--raw=/api/v1/nodes", "--request-timeout=3s")
        background.wait_for_nodes(self._machines, read_nodes, self._supervise, logs, must_be_ready=False)

    def watch(self, site: Cluster, images: Images, seconds: int) -> dict[str, Verdict]:
        """Return title -> verdict when the workloads have settled, or after this time."""
        settling = Settling(self._log)
        started = time.monotonic()
        shown = ""
        while True:
            objects = wait(self._objects, 120, "the API server answers", interval=_POLL_S)
            elapsed = time.monotonic() - started
            snapshot = Snapshot(site, images, objects, datetime.now(UTC))
            settling.observe(snapshot.verdicts(), elapsed)
            if settling.is_settled(elapsed) or elapsed >= seconds:
                return settling.result(snapshot.injections(self._admit))
            unready = [title for title, row in settling.rows.items() if row.status in (Status.WAITING, Status.FAILED)]
            line = f"Waiting for {abbreviate(unready) or 'late changes'}"
            if line != shown:
                background.log(f"{line} ({elapsed:.0f} s)")
                shown = line
            time.sleep(_POLL_S)

    def _objects(self) -> list[Json]:
        self._supervise()
        answers = [self._get(*query.split(), "--output=json") for query in _QUERIES]
        return [item for answer in answers if answer for item in json.loads(answer)["items"]]

    def _log(self, path: str) -> list[str]:
        with suppress(LabError):
            text = self._get(f"--raw={path}&tailLines={_LOG_LINES}&limitBytes=20000", "--request-timeout=10s")
            if not text.startswith("unable to retrieve container logs"):  # the kubelet sends this with the status 200
                return text.splitlines()
        return []

    def _admit(self, pod: Json) -> Json:
        """Return a copy of a pod after a dry run of its creation, or the pod itself if the copy is refused."""
        metadata = {key: pod["metadata"].get(key) for key in ("namespace", "labels", "annotations", "ownerReferences")}
        copy = {**pod, "metadata": {**metadata, "generateName": "rehearsal-"}}
        command = [*self._kubectl, "create", "--dry-run=server", "--validate=false", "--output=json", "--filename=-"]
        answer = self._namespaces.run(command, stdin=json.dumps(copy), check=False).stdout
        return dict(json.loads(answer)) if answer else pod

    def _get(self, *words: str) -> str:
        return self._namespaces.run([*self._kubectl, "get", *words]).stdout
