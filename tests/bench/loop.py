"""Measure the daily loop against the previous release: a bundle after one edit, and `doit diff` of a large cluster."""

import itertools
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from tests.bench import comparison, measure, scale, table
from tests.bench.comparison import CURRENT, LIMIT, PREVIOUS, TOTAL, Seconds
from tests.bench.measure import Goal
from tests.conftest import Project
from tests.support import upstream
from tests.support.applications import charts
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import BuildHost
from tests.support.updates.software_changes import write_image

CHARTS = 10
WORKERS = 5_000
IMAGE_BYTES = 200_000_000
IMAGE = "example.test/app:1"  # the name that write_image() gives to the image "app"
PROCESSOR = "processor"

_OBJECT = "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: motd, namespace: default}}, data: {{text: '{}'}}}}\n"
_VALUES = f"""\
image: {IMAGE}
replicas: 2
greeting: hello
port: 8080
resources: {{requests: {{cpu: 100m, memory: 128Mi}}, limits: {{memory: 256Mi}}}}
"""
_HELPERS = """\
{{- define "metadata" }}
  name: {{ .Release.Name }}
  labels: {app: {{ .Release.Name }}, chart: {{ .Chart.Name }}-{{ .Chart.Version }} }
{{- end }}
{{- define "pod" }}
      serviceAccountName: {{ .Release.Name }}
      securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: main
          image: {{ .Values.image }}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources: {{ toJson .Values.resources }}
          ports: [{name: http, containerPort: {{ .Values.port }} }]
          envFrom: [{configMapRef: {name: {{ .Release.Name }} }}, {secretRef: {name: {{ .Release.Name }} }}]
{{- end }}
"""
# Kind -> its API version, and the text after its metadata
_TEMPLATES = {
    "ServiceAccount": ("v1", ""),
    "ConfigMap": ("v1", "data: {GREETING: {{ quote .Values.greeting }} }"),
    "Secret": ("v1", "stringData: {PASSWORD: {{ sha256sum .Release.Name | quote }} }"),
    "Service": ("v1", "spec: {selector: {app: {{ .Release.Name }} }, ports: [{port: 80, targetPort: http}]}"),
    "Role": ("rbac.authorization.k8s.io/v1", "rules: [{apiGroups: [''], resources: [configmaps], verbs: [get]}]"),
    "RoleBinding": (
        "rbac.authorization.k8s.io/v1",
        "roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }} }\n"
        "subjects: [{kind: ServiceAccount, name: {{ .Release.Name }}, namespace: {{ .Release.Namespace }} }]",
    ),
    "PodDisruptionBudget": (
        "policy/v1",
        "spec: {maxUnavailable: 1, selector: {matchLabels: {app: {{ .Release.Name }} }}}",
    ),
    "Deployment": (
        "apps/v1",
        """\
spec:
  replicas: {{ .Values.replicas }}
  selector: {matchLabels: {app: {{ .Release.Name }} }}
  template:
    metadata: {labels: {app: {{ .Release.Name }} }}
    spec: {{ include "pod" . }}
          readinessProbe: {httpGet: {path: /, port: http}}""",
    ),
    "Job": (
        "batch/v1",
        """\
  annotations: {helm.sh/hook: "post-install,post-upgrade"}
spec:
  template:
    spec: {{ include "pod" . }}
      restartPolicy: Never""",
    ),
}


class Case(NamedTuple):
    """One goal.

    Attributes:
        prepare: Gives the site what this case needs, and builds it. The site has been through the earlier cases.
        change: Edits the site. It gets another number each time.
        command: The word after `doit` whose time is measured.
    """

    name: str
    prepare: Callable[[BuildHost], object]
    change: Callable[[BuildHost, int], None]
    command: str = "update"


def main(build_host: str, rounds: int = 1) -> None:
    """Print each goal when it is measured, and write all goals to build/bench/loop.md. Exit with 1 if a case fails."""
    upstream.helm()  # fail before the first build
    goals: list[Goal] = []
    failed = []
    with comparison.projects(gigabytes=10) as projects:
        sites = {version: _sample(project) for version, project in projects.items()}
        for case in cases():
            if case.command == "diff":
                sites = {version: _large(site) for version, site in sites.items()}
            try:
                goals += _measure(case, sites, rounds)
            except subprocess.CalledProcessError as error:  # the other cases are still worth their figures
                print(f"{case.name} has failed:\n{error.output.decode()}", flush=True)
                failed.append(case.name)
            text = "\n".join([*table.rows(goals), "", f"Medians of {rounds} rounds; {build_host}.", ""])
            (comparison.RESULTS / "loop.md").write_text(text)
            print(text, flush=True)
    if failed:
        sys.exit(f"cannot measure {', '.join(failed)}: see the output above")


def cases() -> Iterator[Case]:
    yield Case("an edited setting", _install, _edit_setting)
    yield Case("an edited object", lambda _: None, _edit_object)
    yield Case(f"one value among {CHARTS} charts", _add_charts, _edit_value)
    yield Case(f"`doit diff` of {WORKERS:,} workers", lambda site: _doit(site, "node"), _edit_setting, "diff")


def _measure(case: Case, sites: Mapping[str, BuildHost], rounds: int) -> list[Goal]:
    """Return the case's goal by the clock, and by processor time, which a busy host distorts less."""
    for version, site in sites.items():
        print(f"{case.name}, {version}: preparing", flush=True)
        case.prepare(site)
    numbers = {version: itertools.count(1) for version in sites}

    def run(version: str) -> Seconds:
        case.change(sites[version], next(numbers[version]))
        result = _doit(sites[version], case.command)
        return {TOTAL: result.seconds, PROCESSOR: result.processor}

    medians = comparison.alternate(run, rounds)
    rows = {case.name: TOTAL, f"{case.name}, processor time": PROCESSOR}
    return [Goal(name, medians[CURRENT][key], medians[PREVIOUS][key], LIMIT, PREVIOUS) for name, key in rows.items()]


def _doit(site: BuildHost, *words: str) -> measure.Run:
    mirror = site.project.root / "mirror"
    return measure.run(site.project.command(*words, f"cluster={site.file}", f"mirror={mirror}"), site.project.root)


def _sample(project: Project) -> BuildHost:
    """Return the sample cluster, with an image archive and an object."""
    site = BuildHost(project, "ha")
    project.remember(site.name)
    charts.publish_helm(project, project.root / "mirror")
    write_image(site, "app", IMAGE_BYTES)
    _edit_object(site, 0)
    edit(site.file, "images: [app.tar]", "extraObjects: [motd.yaml]")
    return site


def _large(sample: BuildHost) -> BuildHost:
    """Return large.yaml in the sample's project, without the sample's artifacts."""
    shutil.rmtree(sample.build, ignore_errors=True)
    site = BuildHost(sample.project, scale.cluster_file(sample.project, WORKERS).stem)
    site.project.remember(site.name)
    return site


def _install(site: BuildHost) -> None:
    """Build the first generation, and a bundle. The bundle's run finds the first build's files in the cache."""
    _doit(site, "node:worker-1")
    _doit(site, "update")


def _add_charts(site: BuildHost) -> None:
    """Add the charts, in a generation that the cluster has finished."""
    edit(site.file, write_charts(site, CHARTS))
    _doit(site, "update")
    _doit(site, "update", f"since={site.json('info')[1]['generation']['number']}")


def write_charts(site: BuildHost, count: int) -> str:
    """Write charts and their values beside the cluster file, and return the line that installs them."""
    templates = [
        f'apiVersion: {version}\nkind: {kind}\nmetadata: {{{{ include "metadata" . }}}}\n{rest}\n'
        for kind, (version, rest) in _TEMPLATES.items()
    ]
    files = {"values.yaml": _VALUES, "templates/_helpers.tpl": _HELPERS}
    entries = []
    for number in range(1, count + 1):
        name = f"app-{number}"
        charts.package(site.file.with_name(f"{name}.tgz"), *templates, version=f"1.{number}.0", files=files)
        site.file.with_name(f"{name}.values.yaml").write_text("greeting: welcome\n")
        entries.append(f"{{name: {name}, namespace: {name}, chart: {name}.tgz, valuesFile: {name}.values.yaml}}")
    return f"helmCharts: [{', '.join(entries)}]"


def _edit_setting(site: BuildHost, number: int) -> None:
    edit(site.file, f"kubelet: {{maxPods: {50 + number}}}")


def _edit_object(site: BuildHost, number: int) -> None:
    site.file.with_name("motd.yaml").write_text(_OBJECT.format(number))


def _edit_value(site: BuildHost, number: int) -> None:
    site.file.with_name("app-1.values.yaml").write_text(f"greeting: welcome {number}\n")
