"""Time `doit` in a site with secret files and controllers, and in one with ten times as many."""

import json
import secrets
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.bench.comparison import RESULTS
from tests.bench.stopwatch import SIZES, Case, Shell, Stopwatch
from tests.conftest import copy_project
from tests.support.applications.chart_site import deployment, item
from tests.support.builder.doit_runs import add_cluster
from tests.support.updates.software_changes import write_image

SECRETS = 10
SECRET_BYTES = 3000
CONTROLLERS = 3
ROLES = 10  # of each controller

_CLUSTER = """\
apiVersion: nodebake/v1
name: site
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1, ntp: [192.168.10.2]}
nodes: [{name: only, role: control-plane, taints: [], address: 192.168.10.11}]
images: [app.tar]
extraObjects: [apps]
acknowledgedWarnings: [no-backup-target, unknown-images]
"""
_RBAC = "rbac.authorization.k8s.io/v1"
_RESOURCES = ("configmaps", "deployments", "jobs", "persistentvolumeclaims", "pods", "services", "statefulsets")
_COMMIT = "git add --all; git -c user.name=a -c user.email=a@example.test commit --quiet --message=site"
_EDIT = "sed -i 's/password: /password: a/' $APPS/1.secret.yaml"

CASES = (
    Case("doit validate", note="the first time"),
    Case("doit validate", note="again"),
    Case("doit run", note="which stores the files", is_required=True),
    Case("doit", note="with unchanged files", before=_COMMIT),
    Case("doit diff", note="an edited Secret", before=_EDIT),
    Case("doit update os=locked", note="that Secret", before=_EDIT),
    Case("doit", note="with the files only in the store", before="rm $APPS/*.secret.yaml; doit"),
    Case("doit reveal $APPS/1.secret.yaml", before="rm -f $APPS/1.secret.yaml"),
)


def main(build_host: str, names: Sequence[str] = (), sizes: Sequence[int] = SIZES) -> None:
    """Print each time when it is known, and then the table. Write the table to build/bench/site-files.md."""
    stopwatch = Stopwatch(CASES, names)
    RESULTS.mkdir(parents=True, exist_ok=True)
    for size in sizes:
        with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
            stopwatch.run(_site(Path(folder), size), size)
    stopwatch.report("site-files", build_host)


def _site(folder: Path, size: int) -> Shell:
    """Write a site in a repository of its own."""
    site = add_cluster(copy_project(folder), "site", _CLUSTER)
    write_image(site, "app", 1000)
    apps = site.file.with_name("apps")
    apps.mkdir()
    for number in range(1, SECRETS * size + 1):
        fields = f"stringData: {{password: a{secrets.token_hex(SECRET_BYTES // 2)}}}"
        (apps / f"{number}.secret.yaml").write_text(item("Secret", f"login-{number}", fields))
    for number in range(1, CONTROLLERS * size + 1):
        (apps / f"operator-{number}.yaml").write_text(_controller(f"operator-{number}"))
    (folder / ".gitignore").write_text("*.secret.yaml\n__pycache__\n/build\n/data\n")
    shell = Shell.of(site.project, site.name, {"APPS": apps})
    shell.run("git init --quiet; doit binaries")
    return shell


def _controller(name: str) -> str:
    """Return the manifests of a workload that may create pods and claims."""
    rules = [{"apiGroups": ["", "apps", "batch"], "resources": [kind], "verbs": ["create"]} for kind in _RESOURCES]
    workload = deployment(name, pod=f"serviceAccountName: {name}").replace("app:1", "example.test/app:1")
    items = [item("ServiceAccount", name), workload]
    for role in (f"{name}-{number}" for number in range(ROLES)):
        binding = (
            f"roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {role}}}\n"
            f"subjects: [{{kind: ServiceAccount, name: {name}, namespace: default}}]"
        )
        items.append(item("ClusterRole", role, f"rules: {json.dumps(rules)}", _RBAC))
        items.append(item("ClusterRoleBinding", role, binding, _RBAC))
    return "\n---\n".join(items)
