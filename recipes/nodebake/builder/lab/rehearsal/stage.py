"""Boot the machines of a rehearsal, run commands and Jobs there, and watch the workloads.

Unlike `doit lab`, a rehearsal has no route from the host. So the host or another lab may use the same addresses.
"""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from nodebake.builder.lab import background
from nodebake.builder.lab.host import LabError, wait
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.lab.rehearsal.settling import Settling
from nodebake.builder.lab.rehearsal.verdicts import SiteState, Snapshot, Status, Verdict, title_of
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render import kinds
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import abbreviate
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import CONFIG_MAP

_LOG_LINES = 10
_POLL_S = 3
_LISTING_S = 600  # kubectl asks for one kind after the other
# Arguments of `kubectl get`. The controller's records come first, so that the workloads that they announce are seen.
_QUERIES = (
    f"configmaps {CONFIG_MAP} nodebake-inventory nodebake-charts --namespace=kube-system --ignore-not-found",
    "deployments.apps,statefulsets.apps,daemonsets.apps,cronjobs.batch,jobs.batch,pods,"
    "services,ingresses.networking.k8s.io,pdb,pvc,pv,sc,nodes,events -A --show-managed-fields",
    "crds,mutatingwebhookconfigurations,clusterroles,clusterrolebindings,roles,rolebindings -A",
)


class Command:
    """A command that runs in the background, with its output in a file. It ends with the lab at the latest."""

    def __init__(self, words: Sequence[str], answer: str, file: Path) -> None:
        self._file = file
        self._shown = 0
        file.with_suffix(".in").write_text(f"{answer}\n")
        with file.open("wb") as output, file.with_suffix(".in").open() as stdin:
            self._process = subprocess.Popen(words, stdin=stdin, stdout=output, stderr=output, start_new_session=True)

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    @property
    def output(self) -> str:
        return self._file.read_text(errors="replace")

    def wait(self) -> int:
        """Return the exit code."""
        return self._process.wait()

    def new_lines(self) -> list[str]:
        """Return the complete lines since the last call."""
        lines = self.output.split("\n")[self._shown : -1]
        self._shown += len(lines)
        return lines

    def last_lines(self) -> list[str]:
        return self.output.splitlines()[-_LOG_LINES:]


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
        self._machines = list(background.boot(build, cluster, system, disks, namespaces))
        self._has_target = cluster.backup_target is not None
        self._folder = build / "lab"
        self._past: set[str] = set()  # the UIDs of the Jobs and hooks of earlier steps
        listing = self._folder / "processes"
        self._supervise = partial(background.supervise_machines, self._machines, namespaces.pid, listing)
        self._kubectl = [
            "env",
            "--ignore-environment",  # it may name a proxy, which the lab cannot reach
            str(background.write_kubectl(build)),
            f"--kubeconfig={build / cluster.admins[0]}.conf",
            f"--server=https://{cluster.control_planes[0].address}:6443",
            f"--cache-dir={build}/lab/cache",
        ]
        shutil.copy(background.COMMANDS / "shell", self._folder)

    def wait_for_nodes(self, logs: Path) -> None:
        """Wait until all nodes have joined. They may need a workload, the pod network, to become Ready."""
        read_nodes = partial(self._get, "--raw=/api/v1/nodes", "--request-timeout=3s")
        background.wait_for_nodes(self._machines, read_nodes, self._supervise, logs, must_be_ready=False)
        if self._has_target:  # no backup disk is attached, and the applications would wait for one
            # Before the record exists, the command finds nothing that waits.
            read_record = partial(self._get, "configmap/nodebake-inventory", "--namespace=kube-system")
            wait(read_record, background.MINUTES * 60, "the controller has started", interval=1)
            command = self.start(["nodebake", "backup", "start-over", "--keep-backups", "--yes"])
            if command.wait():
                raise BakeError(f"cannot start the applications in the lab: {' '.join(command.last_lines())}")

    def carry(self, bundle: Path) -> str:
        """Put a bundle and its blobs on the control plane's drive, and return the bundle's path on that machine."""
        contents = self._machines[0].drives.contents
        shutil.copytree(bundle.parent, contents / bundle.parent.name, copy_function=os.link)
        return f"/dev/disk/by-label/{contents.name}/{bundle.parent.name}/{bundle.name}"

    def start(self, words: Sequence[str], answer: str = "") -> Command:
        """Start a command as root on the control plane. `answer` is its standard input."""
        shell = ["sh", str(self._folder / "shell"), self._machines[0].name]
        return Command([*shell, *words], answer, self._folder / f"{time.monotonic_ns()}.out")

    def run_jobs(self, jobs: Sequence[Json]) -> dict[str, Verdict]:
        """Start Jobs, in place of those of an earlier step. Return the rows of the Jobs that are refused."""
        refused = {}
        for job in jobs:
            # A Job that is deleted at once would take its log along.
            spec = {key: value for key, value in job.get("spec", {}).items() if key != "ttlSecondsAfterFinished"}
            command = [*self._kubectl, "replace", "--force", "--filename=-"]
            result = self._namespaces.run(command, stdin=json.dumps({**job, "spec": spec}), check=False)
            if result.returncode:
                refused[title_of(job)] = Verdict(Status.FAILED, f"cannot create the Job: {result.stderr.strip()}")
        return refused

    def forget(self, snapshot: Snapshot, jobs: Sequence[Json]) -> None:
        """Leave these Jobs, Helm's hooks and deleted Jobs out of later snapshots, so that they count in one step."""
        titles = set(map(title_of, jobs))
        self._past |= {event["involvedObject"].get("uid") for event in snapshot.all("Event") if _is_about_job(event)}
        for item in snapshot.all("Job", "Pod"):
            is_past = title_of(item) in titles or "helm.sh/hook" in item["metadata"].get("annotations", {})
            (self._past.add if is_past else self._past.discard)(item["metadata"]["uid"])

    def watch(self, state: SiteState, settling: Settling, seconds: int) -> Snapshot:
        """Return the last snapshot when the workloads have settled, or after this time."""
        deadline = time.time() + seconds
        shown: list[str] | None = None

        def is_busy(snapshot: Snapshot) -> bool:
            nonlocal shown
            now = snapshot.now.timestamp()
            if settling.is_settled(now) or now >= deadline:
                return False
            awaited = settling.awaited
            if [*awaited] != shown:
                shown = [*awaited]
                waits = [row.probe_wait for row in awaited.values()] or [0]
                if all(waits):
                    background.log(f"Waiting for the liveness probes of {abbreviate(shown)} ({max(waits)} s left)")
                elif shown:
                    background.log(f"Waiting for {abbreviate(shown)} (at most {deadline - now:.0f} s left)")
                else:
                    background.log("Waiting for late changes")
            return True

        return self.follow(state, settling, is_busy)

    def follow(
        self, state: SiteState, settling: Settling, is_busy: Callable[[Snapshot], bool], outage_s: int = 0
    ) -> Snapshot:
        """Observe the workloads while a condition holds. The API server may be down for `outage_s` more than usual."""
        while True:
            snapshot = self.snapshot(state, outage_s)
            settling.observe(snapshot.verdicts(), snapshot.now.timestamp())
            if not is_busy(snapshot):
                return snapshot
            time.sleep(_POLL_S)

    def snapshot(self, state: SiteState, outage_s: int = 0) -> Snapshot:
        """Return the current objects."""
        objects = wait(self._objects, 120 + outage_s, "the API server answers", interval=_POLL_S)
        objects = [item for item in objects if self._past.isdisjoint(_uids(item))]
        return Snapshot(state, objects, datetime.now(UTC), *self._custom_resources(objects))

    def _custom_resources(self, objects: Sequence[Json]) -> tuple[list[Json], str]:
        """Return the resources of all definitions, and kubectl's error. A failing webhook must not end the step."""
        names = [item["metadata"]["name"] for item in objects if kinds.defined_by([item])]
        if not names:
            return [], ""
        command = [*self._kubectl, "get", ",".join(names), "-A", "--output=json", "--request-timeout=10s"]
        result = self._namespaces.run(command, check=False, timeout=_LISTING_S)
        return json.loads(result.stdout or "{}").get("items", []), result.stderr.strip() if result.returncode else ""

    def _objects(self) -> list[Json]:
        self._supervise()
        answers = [self._get(*query.split(), "--output=json") for query in _QUERIES]
        return [item for answer in answers if answer for item in json.loads(answer)["items"]]

    def log(self, path: str) -> list[str]:
        """Return the last lines for a Verdict.log_path, or nothing if the container is gone."""
        with suppress(LabError):
            text = self._get(f"--raw={path}&tailLines={_LOG_LINES}&limitBytes=20000", "--request-timeout=10s")
            if not text.startswith("unable to retrieve container logs"):  # the kubelet sends this with the status 200
                return text.splitlines()
        return []

    def admit(self, pod: Json) -> Json:
        """Return a copy of a pod after a dry run of its creation, or the pod itself if the copy is refused."""
        metadata = {key: pod["metadata"].get(key) for key in ("namespace", "labels", "annotations", "ownerReferences")}
        copy = {**pod, "metadata": {**metadata, "generateName": "rehearsal-"}}
        command = [*self._kubectl, "create", "--dry-run=server", "--validate=false", "--output=json", "--filename=-"]
        answer = self._namespaces.run(command, stdin=json.dumps(copy), check=False).stdout
        return dict(json.loads(answer)) if answer else pod

    def _get(self, *words: str) -> str:
        return self._namespaces.run([*self._kubectl, "get", *words]).stdout


def _is_about_job(event: Json) -> bool:
    return bool(event["involvedObject"].get("kind") == "Job")


def _uids(item: Json) -> list[str]:
    """Return the UIDs of an object, of its owners, and of the subject of an Event."""
    sources = [item["metadata"], *item["metadata"].get("ownerReferences", ()), item.get("involvedObject", {})]
    return [source["uid"] for source in sources if "uid" in source]
