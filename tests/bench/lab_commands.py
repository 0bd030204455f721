"""Time the `doit` commands that start, change and stop a lab, with one machine."""

import json
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.bench.comparison import RESULTS
from tests.bench.stopwatch import SIZES, USUAL, Case, Shell, Stopwatch
from tests.conftest import copy_project
from tests.lab.harness import workload
from tests.support.builder.doit_runs import add_cluster

FILES = 100  # of 10 kB, in each claim
CONFIG_MAPS = 20  # in each namespace

_CLUSTER = """\
apiVersion: nodebake/v1
name: site
machineNetwork: {subnet: 192.168.10.0/24}
images: [busybox.tar]
extraObjects: [motd.yaml]
kubernetes: {etcd: {backupTarget: {disk: LABEL=backups}}}
nodes:
  - {name: only, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
"""
_MOTD = "{apiVersion: v1, kind: ConfigMap, metadata: {name: motd, namespace: default}, data: {text: hello}}\n"
_FILL = (
    f"for n in $(busybox seq {FILES}); do [ -e /data/$n ] || busybox head -c 10000 /dev/urandom >/data/$n; done;"
    " trap exit TERM; busybox sleep 100000 & wait"
)

CASES = (
    Case("doit lab", note="until the Node is Ready", is_required=True, sizes=(USUAL,)),
    Case("doit lab:attach", sizes=(USUAL,)),
    Case("doit lab:lose only", is_required=True, sizes=(USUAL,)),
    Case("doit lab:start", sizes=(USUAL,)),
    Case("doit lab:down", sizes=(USUAL,)),
    Case("doit rehearse applications-$SIZE.json from=.", before="doit lab:down"),
)


def main(build_host: str, names: Sequence[str] = (), sizes: Sequence[int] = SIZES) -> None:
    """Print each time when it is known, and then the table. Write the table to build/bench/lab-commands.md."""
    stopwatch = Stopwatch(CASES, names)
    with built_site() as shell:
        for size in sizes:
            stopwatch.run(Shell(shell.folder, f"{shell.setup}\nSIZE={size}"), size)
    stopwatch.report("lab-commands", build_host)


@contextmanager
def built_site() -> Iterator[Shell]:
    """Build a site of one machine, with the manifests applications-SIZE.json beside it. Stop its lab afterwards."""
    RESULTS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
        project = copy_project(Path(folder))
        site = add_cluster(project, "site", _CLUSTER)
        site.file.with_name("motd.yaml").write_text(_MOTD)
        workload.archive(project.clusters / "busybox.tar")
        for size in SIZES:
            items = [item for number in range(1, size + 1) for item in _application(f"app-{number}")]
            manifest = {"apiVersion": "v1", "kind": "List", "items": items}
            (project.root / f"applications-{size}.json").write_text(json.dumps(manifest))
        shell = Shell.of(project, site.name, {})
        shell.run("doit")
        try:
            yield shell
        finally:
            shell.run("doit lab:down")


def _application(namespace: str) -> Iterator[dict[str, object]]:
    """Yield a Namespace with ConfigMaps, a claim, and a Deployment that fills the claim once."""
    yield {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}
    for number in range(CONFIG_MAPS):
        metadata = {"name": f"text-{number}", "namespace": namespace}
        yield {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"text": "hello"}}
    (claim,) = workload.claim("local-path")
    yield {**claim, "metadata": {"name": "data", "namespace": namespace}}
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    yield deployment("app", namespace, _FILL, mounts=[{"name": "data", "mountPath": "/data"}], volumes=volumes)


def deployment(name: str, namespace: str, command: str, **fields: object) -> dict[str, object]:
    """Return a Deployment of one pod that runs a shell command. `fields` are those of workload.pod()."""
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": workload.pod(command, **fields)}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": namespace, "labels": labels},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    }
