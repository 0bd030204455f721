"""Check small charts and objects with the real API server and Helm."""

import json
from pathlib import Path

import pytest

from nodebake.builder.checks.trial_install import api_server, charts
from nodebake.builder.checks.trial_install.notes import Notes
from nodebake.builder.formats import helm
from nodebake.builder.tasks.steps.charts import obtain_materials
from nodebake.builder.util.errors import BakeErrors
from tests.support import upstream
from tests.support.applications.charts import package
from tests.support.builder.build_host import FILE, Host

SECRET = "hunter2 of many words"
HOOK = "annotations: {helm.sh/hook: pre-install}"
HAS = ".Capabilities.APIVersions.Has"
ENFORCE = "pod-security.kubernetes.io/enforce"
ADMISSION = "admissionregistration.k8s.io/v1"


class Site:
    """Collects the objects and releases of one cluster file."""

    def __init__(self, folder: Path, binaries: Path) -> None:
        self.folder = folder
        self.entries: list[str] = []
        self.objects: list[str] = []
        self.previous: helm.Forms = {}
        self.programs = {name: binaries / name for name in api_server.PROGRAMS} | {"helm": upstream.helm()}

    def chart(self, name: str, *templates: str, values: str = "", files: dict[str, str] | None = None) -> Path:
        archive = package(self.folder / f"{name}.tgz", *templates, files=files)
        (self.folder / name).write_text(values)
        self.entries.append(f"{{name: {name}, namespace: app, chart: {archive}, valuesFile: {name}}}")
        return archive

    def check(self, more: str = "", accept: str = "", notes: Notes | None = None) -> charts.Examination:
        host = Host(self.folder)
        host.file("own.yaml", "\n---\n".join(self.objects))
        extra = "extraObjects: [own.yaml]" if self.objects else ""  # an empty file would get a warning
        file = host.file("c.yaml", f"{FILE}helmCharts: [{', '.join(self.entries)}]\n{extra}\n{more}\n")
        build = host.create_build(file, accept=accept)
        materials = obtain_materials(build, self.programs)._replace(previous=self.previous, notes=notes or Notes())
        return charts.check(build.cluster, materials, build.host)

    def errors(self, more: str = "") -> list[str]:
        with pytest.raises(BakeErrors) as caught:
            self.check(more)
        assert "hunter2" not in str(caught.value)
        return [str(error).replace(f"{self.folder}/", "") for error in caught.value.errors]


def item(kind: str, name: str, rest: str = "", version: str = "v1") -> str:
    """Return a manifest of four lines. Further metadata may follow the name."""
    return f"apiVersion: {version}\nkind: {kind}\nmetadata: {{name: {name} }}\n{rest}"


def deployment(name: str, container: str = "", pod: str = "", selector: str = "a", label: str = "a") -> str:
    spec = f"{{containers: [{{name: a, image: 'app:1', {container} }}], {pod} }}"
    template = f"{{metadata: {{labels: {{app: {label} }} }}, spec: {spec} }}"
    rest = f"spec: {{selector: {{matchLabels: {{app: {selector} }} }}, template: {template} }}"
    return item("Deployment", name, rest, "apps/v1")


def service(name: str, spec: str = "", port: int = 0) -> str:
    return item("Service", name, f"spec: {{type: NodePort, ports: [{{port: 80, nodePort: {port} }}], {spec} }}")


def claim(name: str, size: str = "1Gi") -> str:
    spec = f"spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: {size} }} }} }}"
    return item("PersistentVolumeClaim", name, spec)


def definition(kind: str, url: str = "") -> str:
    """Return a definition in the group KIND.test, with two versions, and a conversion webhook if there is a URL."""
    fields = {
        "size": {"type": "integer", "x-kubernetes-validations": [{"rule": "self < 9"}]},
        "mode": {"type": "string", "enum": ["a"]},
    }
    schema = {"openAPIV3Schema": {"type": "object", "properties": fields}}
    versions = [{"name": name, "served": True, "storage": name == "v1", "schema": schema} for name in ("v1", "v2")]
    group = f"{kind.lower()}.test"
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": "things"}, "versions": versions}
    webhook = {"conversionReviewVersions": ["v1"], "clientConfig": {"url": url}}
    conversion = {"conversion": {"strategy": "Webhook", "webhook": webhook}} if url else {}
    rest = f"spec: {json.dumps({**spec, **conversion})}"
    return item("CustomResourceDefinition", f"things.{group}", rest, "apiextensions.k8s.io/v1")


def custom(kind: str, name: str = "a", rest: str = "") -> str:
    return item(kind, name, rest, f"{kind.lower()}.test/v2")


def only_if(condition: str, template: str) -> str:
    return f"{{{{ if {condition} }}}}\n{template}\n{{{{ end }}}}"


def images_of(examination: charts.Examination, release: str) -> list[str]:
    images = examination.images[f"app/{release}"]
    return [image.name.removeprefix("docker.io/library/") for image in images if not image.exemption]


def assert_errors(errors: list[str], expected: list[tuple[str, str]]) -> None:
    """Assert that there is exactly one error for each pair of texts."""
    unmatched = [pair for pair in expected if not any(all(text in error for text in pair) for error in errors)]
    assert not unmatched and len(errors) == len(expected), "\n".join([str(unmatched), *errors])
