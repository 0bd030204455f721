"""Time `kubectl nodebake health` and `status` in a lab of one machine, in turns with the previous release.

Both versions have their own plug-in and their own `nodebake` command, but share the cluster. Their runs are then only
seconds apart, so a change of the host's load affects both.
"""

import json
import os
from collections import defaultdict
from collections.abc import Iterator
from statistics import median
from typing import Any

from tests.bench import lab_commands, plugin
from tests.bench.comparison import RESULTS
from tests.bench.measure import Times
from tests.bench.stopwatch import SIZES, Case, Shell
from tests.conftest import ROOT
from tests.lab.harness import workload
from tests.support.compatibility.previous_release import PREVIOUS

CASES = tuple(Case(f"kubectl nodebake {words}") for words in ("health", "status", "status --cluster"))
DATABASES = 3  # in each namespace

_VERSIONS = ("previous", "current")
_INSTALL = """
mkdir -p plugins/$VERSION
install $SOURCE/recipes/nodebake/kubectl_plugin.py plugins/$VERSION/kubectl-nodebake
shell only mkdir /root/$VERSION
tar -c -C $SOURCE/recipes --exclude=builder --exclude=__pycache__ nodebake | shell only tar -x -C /root/$VERSION
"""
# The plug-in's unit searches /usr/local/sbin first. Without -B, the first run compiles the modules, as a build does.
_SELECT = """
shell only sed "s|-BI .*/agent.|-I /root/$VERSION/nodebake/agent|" /usr/local/bin/nodebake >selected
grep -q /root/$VERSION selected
shell only install /dev/stdin /usr/local/sbin/nodebake <selected
kubectl wait pods --namespace=kube-system --selector=job-name --for=delete --timeout=2m
"""
_DATABASE = {"apiVersion": "example.test/v1", "kind": "Database"}
_VERSION = {
    "name": "v1",
    "served": True,
    "storage": True,
    "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
    "subresources": {"scale": {"specReplicasPath": ".spec.instances", "statusReplicasPath": ".status.instances"}},
}
_DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "databases.example.test"},
    "spec": {
        "group": "example.test",
        "scope": "Namespaced",
        "names": {"kind": "Database", "plural": "databases"},
        "versions": [_VERSION],
    },
}


def main(build_host: str, rounds: int = 5) -> None:
    """Print the medians, and write them to build/bench/status.md."""
    lines = [f"| command | size | {PREVIOUS.version} | working tree | ratio |", "|---|---|---|---|---|"]
    loads = []
    with lab_commands.built_site() as site:
        PREVIOUS.extract(site.folder / "previous")
        site.run(plugin.SETUP + plugin.START)
        for version, source in zip(_VERSIONS, (site.folder / "previous", ROOT), strict=True):
            commands = "; ".join(case.line.replace("kubectl", "shell only") for case in CASES)
            site.run(f"VERSION={version} SOURCE={source}{plugin.SETUP}{_INSTALL}{_SELECT}{commands}")
        for size in SIZES:
            shell = Shell(site.folder, f"{site.setup}\nSIZE={size}{plugin.SETUP}")
            shell.run(plugin.GROW)
            _add_databases(shell, size)
            for case in CASES:
                lines.append(f"| {case.title} | {size}x | {' | '.join(_compare(shell, case.line, rounds))} |")
                loads.append(os.getloadavg()[0])
                print(lines[-1], flush=True)
    text = "\n".join([*lines, "", f"{build_host}; load average {min(loads):.1f} to {max(loads):.1f}", ""])
    (RESULTS / "status.md").write_text(text)
    print(text, end="")


def _compare(shell: Shell, line: str, rounds: int) -> list[str]:
    """Return each version's seconds by the clock and of processor time, and their ratios."""
    runs = defaultdict(list)
    for number in range(rounds):
        for version in sorted(_VERSIONS, reverse=bool(number % 2)):
            setup = f"{shell.setup}VERSION={version} PATH=$PWD/plugins/{version}:$PATH"
            workstation = plugin.Workstation(shell.folder, setup)
            workstation.run(_SELECT)
            runs[version].append(workstation.time(line))
    old, new = (Times(*map(median, zip(*runs[version], strict=True))) for version in _VERSIONS)
    ratios = f"{new.elapsed / old.elapsed:.2f}x ({new.processor / old.processor:.2f}x)"
    return [*(f"{times.elapsed:.2f} ({times.processor:.2f})" for times in (old, new)), ratios]


def _add_databases(shell: Shell, size: int) -> None:
    """Give each application custom resources with a pod each. The pods never start, so they cost no processor time."""
    _apply(shell, [_DEFINITION])
    shell.run("kubectl wait crd/databases.example.test --for=condition=Established")
    places = [(f"app-{app}", f"db-{number}") for app in range(1, size + 1) for number in range(DATABASES)]
    databases = [
        {**_DATABASE, "metadata": {"namespace": namespace, "name": name}, "spec": {"instances": 1}}
        for namespace, name in places
    ]
    _apply(shell, list(_pods(_apply(shell, databases)["items"])))


def _pods(databases: list[Any]) -> Iterator[dict[str, object]]:
    for database in databases:
        name = database["metadata"]["name"]
        owner = {**_DATABASE, "name": name, "uid": database["metadata"]["uid"], "controller": True}
        metadata = {"namespace": database["metadata"]["namespace"], "name": name, "ownerReferences": [owner]}
        spec = {**workload.pod("true"), "restartPolicy": "Always", "schedulingGates": [{"name": "never"}]}
        yield {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def _apply(shell: Shell, items: list[Any]) -> Any:
    (shell.folder / "wanted.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
    shell.run("kubectl apply --server-side -f wanted.json --output=json >applied.json")
    return json.loads((shell.folder / "applied.json").read_text())
