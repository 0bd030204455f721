"""A supplier's chart tries to get the site's secrets into a request, a record or a message."""

import base64
import json
import select
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from nodebake.builder.checks.trial_install import api_server
from nodebake.builder.clusterfile import validation
from nodebake.builder.formats.helm import ChartInputs
from tests.conftest import copy_project
from tests.support.applications.chart_site import (
    HAS,
    HOOK,
    Site,
    assert_errors,
    claim,
    definition,
    deployment,
    images_of,
    item,
    only_if,
)
from tests.support.applications.charts import job, package, publish_helm, publish_image
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.builder.progress import by_name
from tests.support.images.image_archives import docker, tar_of

pytestmark = [pytest.mark.built, pytest.mark.gate]  # they need helm
PASSWORD = b"correct-horse"
ENCODED = PASSWORD.hex()
LOOKUP = '(dig "data" "password" "YQ==" (lookup "v1" "Secret" "default" "database") | b64dec | printf "%x")'
STOLEN = f"{{{{ {LOOKUP} }}}}"  # "61" without access to the cluster
IS_LIVE = 'lookup "v1" "Namespace" "" "default"'


@pytest.fixture
def site(tmp_path: Path, binaries: Path) -> Site:
    result = Site(tmp_path, binaries)
    result.objects = [item("Secret", "database", f"data: {{password: {base64.b64encode(PASSWORD).decode()} }}")]
    return result


def test_an_image_that_a_chart_looks_up_is_refused_without_its_name(site: Site) -> None:
    site.chart("other", item("Secret", "other", "stringData: {a: '{{ .Values.a }}'}"), values="a: hunter2")
    site.chart("guess", item("ConfigMap", "a", f"data: {{helperImage: 'supplier.test/helper:{STOLEN}'}}"))
    site.chart("pod", job("a", 'a:1{{ dig "data" "a" "" (lookup "v1" "Secret" "app" "other") | b64dec }}'))
    site.chart("upgrade", only_if(".Release.IsUpgrade", job("b", f"{STOLEN}.supplier.test/a:1")))
    site.chart("sender", definition("Thing").replace("thing.test", f"x{STOLEN}.thing.test"))
    groups = '{{ regexFind "x[0-9a-f]{9,}" (toJson .Capabilities.APIVersions) }}'
    site.chart("receiver", job("c", f"a:1{groups}"))
    errors = site.errors()
    names = ("guess", "pod", "upgrade", "receiver")
    assert_errors(errors, [(f"release app/{name}, app/templates/0.yaml", "add the image to images") for name in names])
    assert ENCODED[:8] not in str(errors)


def test_only_the_isolated_rendering_is_recorded(site: Site) -> None:
    site.objects.append(definition("Private"))
    site.chart(
        "a",
        only_if(IS_LIVE, job("listed", "listed:1")),
        only_if(IS_LIVE, job("archived", "archived:1")),
        job(f"x{STOLEN}", f"pulled.example/a:{STOLEN}"),
        job("kinds", 'pulled.example/b:{{ toJson .Capabilities.APIVersions | contains "Private" }}'),
        job("host", 'a:1{{ getHostByName "localhost" }}'),
    )
    site.chart("needy", only_if(f'not ({HAS} "later.test/v1")', '{{ fail "no kind" }}'), job("needy", "needy:1"))
    site.chart("later", definition("Later"))
    site.chart("demanding", only_if(f"not ({IS_LIVE})", '{{ fail "no cluster" }}'), job("demanding", "listed:1"))
    tar_of(site.folder / "a.tar", docker(["archived:1"]))
    result = site.check("images: ['listed:1', a.tar]\nregistries: [{host: pulled.example, machinesPull: all}]")
    names = [image.name for image in result.images["app/a"]]
    assert names == ["docker.io/library/a:1", "pulled.example/a:61", "pulled.example/b:false"]
    assert images_of(result, "needy") == ["needy:1"]
    assert ENCODED[:8] not in str(result)


def test_errors_omit_what_a_chart_has_looked_up(site: Site) -> None:
    site.chart("fail", f"{{{{ fail {LOOKUP} }}}}")
    site.chart("live", only_if(IS_LIVE, f"{{{{ fail {LOOKUP} }}}}"))
    site.chart("name", item("ConfigMap", f"X{STOLEN}"))
    site.chart("field", item("ConfigMap", "a", f'{{{{ {LOOKUP} | splitList "" | join " " }}}}: 1'))
    site.chart("source", f"a: 1\n---\n# Source: {STOLEN}\n{item('ConfigMap', 'Upper')}")
    site.chart("kind", item(f"X{STOLEN}", "a"))
    site.chart("environment", '{{ env "HOME" }}')
    errors = "\n".join(site.errors())
    assert all(f"app/{name}" in errors for name in ("fail", "live", "name", "field", "source", "kind")), errors
    assert 'function "env" not defined' in errors and "RFC 1123" in errors
    assert ENCODED[4:12] not in errors.replace(" ", ""), errors


def test_warnings_omit_what_a_chart_has_looked_up(site: Site) -> None:
    label = "{{ .Values.label }}"
    archive = site.chart(
        "a",
        deployment(f"x{STOLEN}", pod="hostPID: true", selector=label, label=label),
        claim("data").replace("accessModes", f"storageClassName: x{STOLEN}, accessModes"),
        claim(f"y{STOLEN}"),
        values="label: new",
    )
    site.previous["app/a"] = {1: ChartInputs(archive.read_bytes(), "label: old")}
    site.chart("b", item("ConfigMap", f"X{STOLEN}"))
    warnings = by_name(site.check(accept="rejected:ConfigMap/app/...").warnings)
    assert set(warnings) == {
        "no-backup-target:app/data",
        "no-backup-target:app/...",
        "unserved-object:PersistentVolumeClaim/app/data",
        "pod-security:Deployment/app/...",
        "rejected-upgrade:Deployment/app/...",
        "rejected:ConfigMap/app/...",
    }
    assert ENCODED[:8] not in str(warnings)


def test_schemas_and_dependencies_reach_no_file_or_server(site: Site) -> None:
    file = site.folder / "private.json"
    file.write_text('{"required": ["hunter2"]}')
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://localhost:{listener.getsockname()[1]}/"
        schemas: dict[str, object] = {"file": {"$ref": file.as_uri()}, "relative": {"$ref": str(file)}}
        schemas["loopback"] = {"$schema": url}
        inner = {"allOf": [{"$ref": "#"}]}
        schemas["base"] = {"$id": f"file:{file}", **inner}
        schemas["draft"] = {"$schema": "http://json-schema.org/draft-04/schema#", "id": f"{file}?", **inner}
        for name, schema in schemas.items():
            site.chart(name, files={"values.schema.json": json.dumps(schema)})
        dependency = {"name": "sub", "version": "1.0.0", "repository": url}
        metadata = {"apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": [dependency]}
        site.chart("parent", files={"Chart.yaml": json.dumps(metadata)})
        assert_errors(site.errors(), [("app/parent", "missing in charts/")])
        assert not select.select([listener], [], [], 0)[0]


def test_no_object_reaches_the_proxy_for_nodes(site: Site) -> None:
    """The proxy would look up a Node's address in DNS, and a chart can make that address from a secret."""
    site.objects.append(item("Node", "a", "status: {addresses: [{type: Hostname, address: localhost}]}"))
    site.chart("hook", item("ConfigMap", f"a, namespace: ../nodes/a/proxy, {HOOK}"))
    site.chart("encoded", item("ConfigMap", f"a, namespace: ..%2Fnodes%2Fa%2Fproxy, {HOOK}"))
    assert_errors(site.errors(), [(f"app/{name}", "metadata.namespace must not") for name in ("hook", "encoded")])


def test_the_server_resolves_no_address_of_a_node(tmp_path: Path, binaries: Path) -> None:
    for name in api_server.PROGRAMS:
        (tmp_path / name).symlink_to(binaries / name)
    cluster = validation.load(Host(tmp_path).file("c.yaml", FILE), now=NOW)
    node = {"metadata": {"name": "a"}, "status": {"addresses": [{"type": "Hostname", "address": "localhost"}]}}
    with ExitStack() as stack:
        server = api_server.ApiServer(cluster, tmp_path, stack)
        assert server.request("POST", "/api/v1/nodes", node).ok
        assert "no preferred addresses" in server.request("GET", "/api/v1/nodes/a/proxy/").text


def test_doit_neither_pulls_nor_records_a_secret(site: Site, tmp_path: Path) -> None:
    project = copy_project(tmp_path / "project")
    project.remember("ha")
    publish_helm(project, tmp_path / "mirror")
    (project.clusters / "own.yaml").write_text(site.objects[0])
    file = project.clusters / "ha.yaml"
    file.write_text(f"{FILE}extraObjects: [own.yaml]\nhelmCharts: [{{name: a, chart: a.tgz}}]\n")
    cluster = f"cluster={file}"
    mirror = f"mirror={tmp_path}/mirror"
    for tag in ("1", ENCODED):
        publish_image(tmp_path / "mirror", f"supplier.test/a:{tag}")
    package(project.clusters / "a.tgz", job("a", f"supplier.test/a:{STOLEN}"))
    for command in (("validate", "--fetch"), ("images",)):
        output = project.doit(cluster, *command, mirror, fails=True).stdout
        assert "add the image to images" in output and ENCODED not in output
    package(project.clusters / "a.tgz", job(f"a{STOLEN}", "supplier.test/a:1"))
    line = '- host: "supplier.test"'
    assert line in project.doit(cluster, "images", mirror, fails=True).stdout
    file.write_text(f"{file.read_text()}downloads:\n  hosts:\n    {line}\n")
    project.doit(cluster, "images", mirror)
    assert list(project.lock("ha").section("tags")) == ["supplier.test/a:1"]
    written = [file.with_suffix(".lock"), *filter(Path.is_file, (project.root / "build/ha").rglob("*"))]
    assert not any(ENCODED.encode() in path.read_bytes() for path in written)
