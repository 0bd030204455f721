"""Check other projects' real manifests and rendered charts as extraObjects."""

import tarfile
from pathlib import Path

import pytest

from nodebake.builder import addons
from nodebake.builder.checks.objects import prerequisites
from nodebake.builder.clusterfile import validation
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.sources import definitions
from nodebake.builder.sources.components import load_components
from nodebake.builder.util.errors import BakeErrors, Location
from tests.support import upstream
from tests.support.builder.build_host import FILE, NOW, Host

pytestmark = pytest.mark.built  # they take seconds, and need helm or Go


def check(folder: Path, entries: str) -> list[str]:
    file = Host(folder).file("c.yaml", f"{FILE}extraObjects: {entries}\n")
    return [warning.text for warning in prerequisites.check(validation.load(file, now=NOW))]


def errors(folder: Path, entries: str) -> str:
    """Return the errors as they are printed. Each one must point to the first line of an object."""
    with pytest.raises(BakeErrors) as caught:
        check(folder, entries)
    for error in caught.value.errors:
        assert isinstance(error.where, Location) and error.where.line
        assert error.where.file.read_text().splitlines()[error.where.line - 1].startswith("apiVersion: ")
    return str(caught.value)


def test_kube_prometheus_is_complete_only_with_its_folder_setup(tmp_path: Path) -> None:
    with tarfile.open(upstream.file("manifests/kube-prometheus-v0.18.0.tar.gz")) as archive:
        for member in archive:
            if content := archive.extractfile(member):
                (tmp_path / member.name).parent.mkdir(parents=True, exist_ok=True)
                (tmp_path / member.name).write_bytes(content.read())
    assert check(tmp_path, "[manifests]") == []
    (tmp_path / "manifests/setup").rename(tmp_path / "setup")
    output = errors(tmp_path, "[manifests]")
    assert output.count("nothing creates the Namespace monitoring") == 1
    assert output.count("no CustomResourceDefinition defines ServiceMonitor in monitoring.coreos.com/v1") == 1


def test_calico_and_multus_are_complete(tmp_path: Path) -> None:
    files = [str(upstream.file(f"manifests/{name}.yaml")) for name in ("calico-v3.31.7", "multus-v4.3.0")]
    assert check(tmp_path, str(files)) == []


@pytest.mark.parametrize(
    ("chart", "hook"),
    [
        ("longhorn-1.6.0", "longhorn-uninstall: it is a Helm hook (pre-delete)"),
        ("tigera-operator-v3.31.7", "tigera-operator-uninstall: it is a Helm hook (pre-delete)"),
        ("cert-manager-v1.11.5", "startupapicheck: it is a Helm hook (post-install)"),
        ("podinfo-6.9.2", "it is a Helm hook (test-success)"),
    ],
)
def test_a_rendered_chart_is_accepted_after_the_remedies(chart: str, hook: str, tmp_path: Path) -> None:
    arguments = ("app", f"charts/{chart}.tgz", "--namespace=app")
    entries = "[{path: app.yaml, namespace: app}]"
    manifest = tmp_path / "app.yaml"
    manifest.write_text(upstream.rendered(*arguments))
    output = errors(tmp_path, entries)
    assert hook in output and "nothing creates the Namespace app" in output
    namespace = "{apiVersion: v1, kind: Namespace, metadata: {name: app}}"
    assert namespace in output
    manifest.write_text(f"{upstream.rendered(*arguments, '--no-hooks', '--include-crds')}\n---\n{namespace}\n")
    check(tmp_path, entries)
    cluster = validation.load(tmp_path / "c.yaml", now=NOW)
    loaded = operator_objects.load(cluster.extra_objects)
    assert {item["metadata"]["namespace"] for item in loaded if item["kind"] == "Deployment"} == {"app"}


def test_the_groups_of_the_addons_are_those_of_their_definitions(tmp_path: Path) -> None:
    host = Host(tmp_path)
    build_host = host.create_build(host.file("c.yaml")).host
    components = {name: component for name, component in load_components().items() if component.definitions}
    defined = definitions.read(
        definitions.obtain(component, build_host, released=False) for component in components.values()
    )
    with_kinds = [addon for addon in addons.ALL if addon.group]
    assert set(defined) == {addon.component for addon in with_kinds}
    for addon in with_kinds:
        assert {item["spec"]["group"] for item in defined[addon.component]} == {addon.group}
        assert kinds.cluster_scoped(defined[addon.component]) == kinds.cluster_scoped([])
