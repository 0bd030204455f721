"""Follow charts and signatures from a real registry through the build and the content service to real clients."""

import json
import shutil
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.agent.content import images as added
from nodebake.agent.content.client import ContentError
from nodebake.agent.host.files import write_atomic
from nodebake.builder.artifacts import sbom
from nodebake.builder.checks.objects import named_images
from nodebake.builder.commands import export
from nodebake.builder.model.files import Image
from nodebake.builder.report import components
from nodebake.builder.site import facts
from nodebake.builder.site.context import Build
from nodebake.builder.sources import charts, wheels
from nodebake.builder.sources.oci.pull import registry_of, resolve_tag
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.protocol import paths
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.generation_record import GenerationRecord
from tests.lab.harness.workload import write_image
from tests.support import samples, upstream
from tests.support.applications.charts import publish_index
from tests.support.builder.build_host import FILE, Host
from tests.support.content_service.content import add_generation, client, serving, switch_to
from tests.support.images.image_archives import INDEX, docker, tar_of
from tests.support.images.images_step import obtain, without_own_images  # noqa: F401 # a fixture
from tests.support.images.publisher import COPY_CA, ENTRIES, OFFLINE, OTHER_CLIENTS, SOURCE, Publisher
from tests.support.kubernetes.plane import begun, eventually, is_ready
from tests.support.machines.layout import Layout, on_loopback
from tests.support.servers import body, status

pytestmark = [pytest.mark.built, pytest.mark.gate]  # they need helm and cosign
CHART = "registry.example/charts/app"
APP = "registry.example/app:1"
SERVICE = "nodebake-registry.kube-system.svc"
Shell = Callable[[str], str]


@pytest.fixture(scope="module")
def publisher(module_path: Path) -> Iterator[Publisher]:
    """APP has several platforms and a .sig tag. The chart's 1.0.0 has a bundle, and its 1.1.0 has no signature."""
    with ExitStack() as stack:
        publisher = Publisher(module_path, stack)
        digest = publish_index(module_path, APP, "s390x", "amd64")
        files = {f"blobs/sha256/{path.name[7:]}": path.read_bytes() for path in module_path.glob("*/v2/app/*/sha256:*")}
        entry = {"mediaType": INDEX, "digest": digest, "size": len(files[f"blobs/sha256/{digest[7:]}"])}
        files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode()
        publisher.push_image(f"oci-archive:{tar_of(module_path / 'app.tar', files)}", "app:1")
        publisher.sign("app:1", bundle=False)
        publisher.push_chart("1.0.0")
        publisher.push_chart("1.1.0")
        publisher.sign("charts/app:1.0.0", bundle=True)
        publisher.run("openssl genrsa -out rsa.pem 3072; cosign import-key-pair --key rsa.pem --output-key-prefix rsa")
        yield publisher


@pytest.fixture(scope="module")
def plane(module_path: Path) -> Iterator[Layout]:
    cluster = on_loopback(samples.single())
    plane = Layout(module_path / "plane", cluster, cluster.nodes[0])
    with serving(plane):
        yield plane


def site(folder: Path, publisher: Publisher, entries: str) -> Build:
    folder.mkdir(exist_ok=True)
    for key in publisher.folder.glob("*.pub"):
        shutil.copy(key, folder)
    host = Host(folder)
    return host.create_build(host.file("ha.yaml", f"{FILE}{entries}\n{publisher.downloads}\n"))


def signed(name: str, key: str = "cosign") -> str:
    return f"images: [{{image: {name}, signedBy: {key}.pub, public: true}}]"


def update(plane: Layout, build: Build) -> list[Image]:
    images = obtain(build, "amd64")
    switch_to(plane.root, add_generation(plane.root, [], {"amd64": images}))
    return images


def contents(build: Build) -> dict[str, str]:
    return {image.reference: image.manifest.sha256 for image in obtain(build, "amd64")}


def verify(publisher: Publisher, plane: Layout, name: str, key: str = "cosign") -> None:
    options = f"--key {key}.pub --registry-cacert {plane.path(paths.CONTENT_CA)} --insecure-ignore-tlog"
    publisher.run(f"cosign verify {options} {plane.node.address}:6444/{name}")


def test_helm_and_cosign_follow_the_how_to(publisher: Publisher, plane: Layout, tmp_path: Path) -> None:
    shutil.copy(plane.path(paths.CONTENT_CA), publisher.folder / "ca.crt")
    for version, more in (("1.0.0", ""), ("1.1.0", f"  - {{image: {CHART}:1.1.0, public: true}}")):
        images = update(plane, site(tmp_path, publisher, ENTRIES + more))
        publisher.run(OTHER_CLIENTS.replace("ADDRESS", str(plane.node.address)))
        publisher.run(f"cmp app-{version}.tgz {version}.tgz")
    assert [image.reference for image in images if image.is_pinned] == [APP]
    document = json.loads(sbom.payload("amd64", [], {}, images, []).as_json("control-plane"))
    categories = {f"{item.name}:{item.version}": item.category for item in components.collect([document], ())}
    assert categories.pop(APP) == components.Category.IMAGE
    assert f"{CHART}:1.0.0" in categories and set(categories.values()) == {components.Category.ARTIFACT}
    context = ssl.create_default_context(cafile=publisher.folder / "ca.crt")
    context.wrap_socket(socket.create_connection((str(plane.node.address), 6444)), server_hostname=SERVICE).close()


def test_cosign_verifies_an_index_from_a_registry_with_a_port(
    publisher: Publisher, plane: Layout, tmp_path: Path
) -> None:
    update(plane, site(tmp_path, publisher, signed(f"{publisher.registry}/app:1")))
    verify(publisher, plane, f"{publisher.registry.replace(':', '_')}/app:1")


def test_nothing_else_becomes_public(publisher: Publisher, plane: Layout, tmp_path: Path) -> None:
    chart, _, *private = update(plane, site(tmp_path, publisher, f"{ENTRIES}  - {CHART}:1.1.0"))
    add_generation(plane.root, [], {"amd64": [replace(image, is_public=True) for image in private]})  # only prepared
    added.add(client(plane), tar_of(tmp_path / "added.tar", docker([f"{CHART}:added"])))
    anybody = client(plane, "")
    node = client(plane, f"system:node:{plane.node.name}")
    assert anybody.call("GET", f"/v2/{CHART}/tags/list")["tags"] == ["1.0.0", chart.digest.replace(":", "-")]
    hidden = [
        f"{CHART}/manifests/{reference}" for reference in ("1.1.0", "added", *(image.digest for image in private))
    ]
    hidden += [f"{CHART}/blobs/{node.call('GET', f'/v2/{path}')['layers'][0]['digest']}" for path in hidden[:2]]
    for path in (*hidden, "registry.example/app/manifests/1", "registry.example/app/tags/list"):
        node.send("GET", f"/v2/{path}")
        with pytest.raises(ContentError, match=r"no public entry|access denied"):
            anybody.send("GET", f"/v2/{path}")
    for method in ("PUT", "DELETE"):
        with pytest.raises(ContentError, match="access denied"):
            anybody.send(method, f"/v2/{CHART}/manifests/1.0.0")
    update(plane, site(tmp_path, publisher, f"images: [{CHART}:1.0.0]"))
    with pytest.raises(ContentError, match="access denied"):
        anybody.send("GET", f"/v2/{CHART}/manifests/{chart.digest}")


@pytest.mark.parametrize("copy", [paths.GENERATION_RECORD, paths.HIGHEST_GENERATION])
def test_a_rollback_publishes_no_private_entry(publisher: Publisher, plane: Layout, tmp_path: Path, copy: str) -> None:
    """An entry that the update has only removed comes back, because the restored objects may need it."""
    entries = f"images: [{{image: {CHART}:1.0.0, public: true}}, {{image: {CHART}:1.1.0, public: true}}]"
    update(plane, site(tmp_path, publisher, entries))
    withdrawn = site(tmp_path, publisher, f"images: [{CHART}:1.1.0]")
    [private] = obtain(withdrawn, "amd64")
    head = Head(Lineage(Generation(7)), facts.built(withdrawn))
    write_atomic(plane.path(copy), (GenerationRecord(head) if copy == paths.GENERATION_RECORD else head).to_json())
    try:
        assert client(plane, "").call("GET", f"/v2/{CHART}/tags/list")["tags"] == ["1.0.0"]
        with pytest.raises(ContentError, match="no public entry"):
            client(plane, "").send("GET", f"/v2/{CHART}/manifests/{private.digest}")
    finally:
        plane.path(copy).unlink()


def test_anonymous_downloads_are_limited(publisher: Publisher, plane: Layout, tmp_path: Path) -> None:
    tar_of(tmp_path / "big.tar", {**docker(["r.example/big:1"]), "l/layer.tar": bytes(32 << 20)})
    update(plane, site(tmp_path, publisher, "images: [{image: big.tar, public: true}]"))
    layer = client(plane).call("GET", "/v2/r.example/big/manifests/1")["layers"][0]["digest"]
    context = ssl.create_default_context(cafile=plane.path(paths.CONTENT_CA))
    statuses = []
    with ExitStack() as stack:
        for _ in range(9):
            connection = socket.create_connection((str(plane.node.address), 6444), 60, (plane.localhost, 0))
            tls = stack.enter_context(context.wrap_socket(connection, server_hostname=SERVICE))
            tls.sendall(f"GET /v2/r.example/big/blobs/{layer} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
            statuses.append(int(tls.recv(12).split()[1]))
        client(plane, "").send("GET", "/v2/r.example/big/manifests/1")  # from another address
    assert statuses == [200] * 8 + [429]


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        (APP, "no signature matches"),
        (f"{CHART}:1.0.0", "no signature matches"),
        (f"{CHART}:1.1.0", "it has no signature"),
    ],
)
def test_a_wrong_or_missing_signature_stops_the_build(
    publisher: Publisher, tmp_path: Path, name: str, reason: str
) -> None:
    build = site(tmp_path, publisher, signed(name, "rsa"))
    with pytest.raises(BakeError, match=f"ha.yaml:7:10: cannot verify {name}: {reason}"):
        obtain(build, "amd64")
    assert build.host.choices.read() == {}


def obtain_chart(folder: Path, publisher: Publisher, settings: str, chart: str = CHART) -> bytes:
    build = site(folder, publisher, f"helmCharts: [{{name: a, chart: 'oci://{chart}', {settings}}}]")
    return charts.obtain(build.cluster.helm_charts[0], build.host).read_bytes()


@pytest.mark.parametrize(("version", "reason"), [("1.0.0", "no signature matches"), ("1.1.0", "it has no signature")])
def test_a_release_needs_the_signature_of_its_chart(
    publisher: Publisher, tmp_path: Path, version: str, reason: str
) -> None:
    """The chart is already locked and cached when the operator adds the key."""
    obtain_chart(tmp_path, publisher, f"version: {version}")
    with pytest.raises(BakeError, match=f"ha.yaml:7:14: cannot verify {CHART}:{version}: {reason}"):
        obtain_chart(tmp_path, publisher, f"version: {version}, signedBy: rsa.pub")


def test_a_verified_chart_needs_no_registry(
    publisher: Publisher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = "version: 1.0.0, signedBy: cosign.pub"
    archive = (publisher.folder / "1.0.0.tgz").read_bytes()
    assert obtain_chart(tmp_path, publisher, settings) == archive
    monkeypatch.delattr(charts, "registry_of")
    assert obtain_chart(tmp_path, publisher, settings) == archive


@pytest.mark.parametrize(("repository", "version"), [("moved/app", "2.0.0"), ("moved/bank", "1.0.0")])
def test_a_registry_cannot_serve_another_signed_chart(
    publisher: Publisher, tmp_path: Path, repository: str, version: str
) -> None:
    publisher.push_image(f"docker://{publisher.registry}/charts/app:1.0.0", f"{repository}:{version}")
    publisher.sign(f"{repository}:{version}", bundle=False)
    with pytest.raises(BakeError, match=r"serves the signed chart 'app 1\.0\.0' instead"):
        obtain_chart(tmp_path, publisher, f"version: {version}, signedBy: cosign.pub", f"registry.example/{repository}")
    assert not (tmp_path / "ha.lock").exists()


def push_new_image(publisher: Publisher, folder: Path, name: str) -> str:
    publisher.push_image(f"oci-archive:{write_image(folder / 'new.tar', name, {})}", name)
    return f"registry.example/{name}"


def test_an_attestation_is_not_a_signature(publisher: Publisher, tmp_path: Path) -> None:
    name = push_new_image(publisher, tmp_path, "scanned:1")
    publisher.run(f"cosign attest {OFFLINE} --key cosign.key --predicate cosign.pub {publisher.registry}/scanned:1")
    with pytest.raises(BakeError, match="no signature matches"):
        obtain(site(tmp_path, publisher, signed(name)), "amd64")


@pytest.mark.parametrize("bundle", [False, True])
def test_a_second_signer_changes_no_build(publisher: Publisher, plane: Layout, tmp_path: Path, bundle: bool) -> None:
    path = f"twice:{bundle}"
    name = push_new_image(publisher, tmp_path, path)
    publisher.sign(path, bundle=bundle)
    before = contents(site(tmp_path, publisher, signed(name)))
    publisher.sign(path, bundle=bundle, key="rsa")
    clone = site(tmp_path / "clone", publisher, signed(name))
    shutil.copy(tmp_path / "ha.lock", tmp_path / "clone")
    assert contents(clone) == before
    update(plane, site(tmp_path, publisher, signed(name, "rsa")))
    verify(publisher, plane, name, "rsa")


def mirror_of(build: Build, name: str, mirror: Path) -> Path:
    """Copy a build's downloads into a mirror directory, without any tag. Return the repository's folder."""
    repository = mirror / name.partition(":")[0].replace("/", "/v2/", 1)
    for kind in ("blobs", "manifests"):
        (repository / kind).mkdir(parents=True)
        for file in build.host.cache.root.rglob("[0-9a-f]" * 64):
            shutil.copy(file, repository / kind / f"sha256:{file.name}")
    return repository


@pytest.mark.parametrize("name", [APP, f"{CHART}:1.0.0"], ids=["sig", "bundle"])
def test_the_signature_of_another_digest_is_refused(publisher: Publisher, tmp_path: Path, name: str) -> None:
    honest = site(tmp_path / "honest", publisher, signed(name))
    image, signature = obtain(honest, "amd64")
    manifests = mirror_of(honest, name, tmp_path) / "manifests"
    forged = publish_index(tmp_path, name, "amd64")
    tag = signature.reference.partition(":")[2].replace(image.digest[7:], forged[7:])
    shutil.copy(manifests / signature.digest, manifests / tag)
    build = site(tmp_path, publisher, signed(name))
    build.host.mirror = str(tmp_path)
    with pytest.raises(BakeError, match="no signature matches"):
        obtain(build, "amd64")
    build.host.choices.path.write_text(honest.host.choices.path.read_text().replace(image.digest, forged))
    with pytest.raises(BakeError, match="names no valid signature"):
        obtain(build, "amd64")


@pytest.mark.parametrize("field", ["layers", "manifests"])
def test_a_signature_cannot_carry_an_image(publisher: Publisher, tmp_path: Path, field: str) -> None:
    honest = site(tmp_path / "honest", publisher, signed(APP))
    image, signature = obtain(honest, "amd64")
    manifests = mirror_of(honest, APP, tmp_path) / "manifests"
    entry = json.loads((manifests / image.digest).read_text())["manifests"][-1]
    additions = {"manifests": [entry], "layers": json.loads((manifests / entry["digest"]).read_text())["layers"]}
    document = json.loads((manifests / signature.digest).read_text())
    document[field] = document.get(field, []) + additions[field]
    tagged = manifests / signature.reference.partition(":")[2]
    tagged.write_text(json.dumps(document))
    shutil.copy(tagged, manifests / f"sha256:{hash_file(tagged)}")
    build = site(tmp_path, publisher, signed(f"{APP}@{image.digest}"))
    build.host.mirror = str(tmp_path)
    with pytest.raises(BakeError, match="no signature matches"):
        obtain(build, "amd64")


def test_a_bundle_is_found_through_the_referrers_api(publisher: Publisher, tmp_path: Path) -> None:
    """docker-registry lacks that API, so a directory answers with cosign's index, and with a deleted referrer."""
    honest = site(tmp_path / "honest", publisher, "")
    digest = resolve_tag(f"{CHART}:1.0.0", honest.host)
    name = f"{CHART}:1.0.0@{digest}"
    expected = contents(site(tmp_path / "honest", publisher, signed(name)))
    index = json.loads(registry_of(name, honest.host).fetch_tag(digest.replace(":", "-")))
    index["manifests"].insert(0, {"digest": f"sha256:{'0' * 64}"})
    referrers = mirror_of(honest, name, tmp_path) / "referrers"
    referrers.mkdir()
    (referrers / digest).write_text(json.dumps(index))
    build = site(tmp_path, publisher, signed(name))
    build.host.mirror = str(tmp_path)
    assert contents(build) == expected


def test_a_bundle_is_found_on_a_later_page_of_referrers(publisher: Publisher, tmp_path: Path) -> None:
    honest = site(tmp_path / "honest", publisher, signed(f"{CHART}:1.0.0"))
    chart, signature = obtain(honest, "amd64")
    answers = publisher.company.files.answers
    for file in mirror_of(honest, CHART, tmp_path).glob("*/*"):
        answers[f"/v2/charts/app/{file.parent.name}/{file.name}"] = [body(file.read_bytes())]
    referrers = f"/v2/charts/app/referrers/{chart.digest}"
    answers[referrers] = [status(200, Link=f'<https://127.0.0.1:1{referrers}?last=a>; rel="next"')]
    answers[f"{referrers}?last=a"] = answers[f"/v2/charts/app/manifests/{signature.digest}"]
    file = site(tmp_path, publisher, signed(f"{CHART}@{chart.digest}")).cluster.file
    file.write_text(file.read_text().replace(publisher.registry, publisher.company.file_host))
    assert obtain(Host(tmp_path).create_build(file), "amd64")[1].digest == signature.digest


def test_an_archive_cannot_replace_a_signed_image(publisher: Publisher, tmp_path: Path) -> None:
    write_image(tmp_path / "vendor.tar", APP, {})
    build = site(tmp_path, publisher, f"images: [{{image: {APP}, signedBy: cosign.pub}}, vendor.tar]")
    with pytest.raises(BakeError, match=f"ha.yaml:7:10: cannot verify {APP}: an archive"):
        obtain(build, "amd64")


def test_an_archive_cannot_replace_a_pinned_image(publisher: Publisher, tmp_path: Path) -> None:
    digest = resolve_tag(APP, site(tmp_path, publisher, "").host)
    name = f"registry.example/app@{digest}"
    archive = write_image(tmp_path / "vendor.tar", name, {})
    build = site(tmp_path, publisher, f"images: [{name}, vendor.tar]")
    with pytest.raises(BakeError, match=f"vendor.tar: .* {name} has the digest") as refusal:
        obtain(build, "amd64")
    command = str(refusal.value.remedy).partition(": ")[2].replace("skopeo", "skopeo --insecure-policy")
    command = command.replace("//NAME@DIGEST", f"//{publisher.registry}/app@{digest}")
    publisher.run(command.replace("FILE:NAME@DIGEST", f"{archive}:{name}"))
    assert list(contents(build)) == [name]


@pytest.mark.parametrize("bundle", [False, True])
def test_entries_with_one_digest_need_the_same_key(publisher: Publisher, tmp_path: Path, bundle: bool) -> None:
    def entries(second: str, key: str) -> str:
        first = f"{{image: registry.example/{repository}:1, signedBy: cosign.pub}}"
        return f"images:\n- {first}\n- {{image: registry.example/{second}, signedBy: {key}.pub}}"

    repository = f"twice-{bundle:d}"
    for name in (f"{repository}:1", f"{repository}:2", f"{repository}-copy:1"):
        publisher.push_image(f"oci-archive:{publisher.folder / 'app.tar'}", name)
    publisher.sign(f"{repository}:1", bundle=bundle)
    contents(site(tmp_path, publisher, entries(f"{repository}:2", "cosign")))
    for name in (f"{repository}:2", f"{repository}-copy:1"):
        publisher.sign(name, bundle=bundle, key="rsa")
    with pytest.raises(BakeError, match=r"ha\.yaml:9:3: cannot add .*:2: an earlier entry .* another signedBy"):
        contents(site(tmp_path, publisher, entries(f"{repository}:2", "rsa")))
    contents(site(tmp_path, publisher, entries(f"{repository}:2", "cosign")))
    contents(site(tmp_path, publisher, entries(f"{repository}-copy:1", "rsa")))


@pytest.mark.parametrize(
    "spec",
    [{"containers": [{"image": f"{CHART}:1.0.0"}]}, {"volumes": [{"image": {"reference": f"{CHART}:1.0.0"}}]}],
    ids=["container", "volume"],
)
def test_a_pod_can_neither_run_nor_mount_a_chart(publisher: Publisher, tmp_path: Path, spec: object) -> None:
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app", "namespace": "default"}, "spec": spec}
    (tmp_path / "pod.yaml").write_text(json.dumps(pod))
    build = site(tmp_path, publisher, f"{ENTRIES}extraObjects: [pod.yaml]")
    images = obtain(build, "amd64")
    with pytest.raises(BakeError, match=r"pod\.yaml:1.*it is an OCI artifact"):
        named_images.check(build.cluster, images)
    cluster = site(tmp_path, publisher, f"helmCharts: [{{name: a, chart: 'oci://{CHART}', version: 1.0.0}}]").cluster
    with pytest.raises(BakeError, match=r"ha\.yaml:7:14.*it is an OCI artifact"):
        named_images.check(cluster, images, of_charts={"default/a": named_images.find([pod], cluster)})


def test_the_remedy_for_a_mirror_mentions_the_tag(publisher: Publisher, tmp_path: Path) -> None:
    with pytest.raises(BakeError, match="has app with this tag"):
        contents(site(tmp_path, publisher, signed(f"{APP}x")))


def test_an_export_carries_charts_and_signatures(
    publisher: Publisher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("debian_versions.packages_of_all_roles", "Binaries.obtain", "native_arch", "wheels.collect"):
        monkeypatch.setattr(f"{export.__name__}.{name}", lambda *_: [])
    monkeypatch.setattr(Build, "examine_host", lambda _: None)
    monkeypatch.setattr(wheels, "own_wheel", lambda: b"Nodebake")
    outside = site(tmp_path, publisher, ENTRIES)
    export.write_export(outside)
    inside = site(tmp_path / "inside", publisher, ENTRIES)
    assert inside.host.cache.root != outside.host.cache.root
    path = outside.host.build / "ha-export.tar"
    export.import_export(inside, str(path), hash_file(path))
    assert contents(inside) == contents(outside)
    with pytest.raises(BakeError, match="signedBy keys match the connected host's"):
        contents(site(tmp_path / "inside", publisher, signed(APP, "rsa")))

    entries = f"{ENTRIES}  - {CHART}:1.1.0"
    outside = site(tmp_path, publisher, entries)
    export.write_export(outside, base=hash_file(path))
    [path] = outside.host.build.glob("ha-export-after-*.tar")
    inside = site(tmp_path / "inside", publisher, entries)
    export.import_export(inside, str(path), hash_file(path))
    assert contents(inside) == contents(outside)


@pytest.fixture
def running(publisher: Publisher, binaries: Path, tmp_path: Path) -> Iterator[tuple[Layout, Shell]]:
    """A control plane with an API server after step 4 of the how-to, and a shell with kubectl."""
    build = site(tmp_path / "site", publisher, ENTRIES)
    with ExitStack() as stack:
        stand, _ = stack.enter_context(begun(tmp_path, binaries, on_loopback(samples.single())))
        plane = stand.machine
        stack.enter_context(serving(plane))
        update(plane, build)
        # An EndpointSlice cannot have a loopback address.
        cluster = replace(samples.single(), public_images=build.cluster.public_images)
        stack.enter_context(stand.daemon(stand.artifact(1, cluster)))
        eventually(lambda: is_ready(stand.admin), "the API server is ready")
        stand.applied(1)
        kubeconfig = tmp_path / "admin.conf"
        pem = tmp_path / "admin.pem"

        def run(script: str) -> str:
            return publisher.run(f"PATH={binaries}:$PATH\n{script}", KUBECONFIG=str(kubeconfig))

        run(f"""
            kubectl config set-cluster a --server={stand.server} --certificate-authority={stand.authority.certificate}
            kubectl config set-credentials a --client-certificate={pem} --client-key={pem}
            kubectl config set-context a --cluster=a --user=a
            kubectl config use-context a
            kubectl create namespace flux-system
            {COPY_CA}
        """)
        yield plane, run


def test_the_cluster_has_the_service_and_the_ca(running: tuple[Layout, Shell]) -> None:
    plane, run = running
    objects = run("kubectl -n kube-system get service,endpointslice nodebake-registry")
    assert "6444/TCP" in objects and str(samples.single().nodes[0].address) in objects
    run(f"helm show chart oci://{plane.node.address}:6444/{CHART} --ca-file ca.crt")


@pytest.mark.long
def test_flux_follows_the_how_to(publisher: Publisher, running: tuple[Layout, Shell], tmp_path: Path) -> None:
    """Without kube-proxy and DNS, the control plane's address replaces the Service's name."""
    plane, run = running
    program, definitions = upstream.source_controller()
    with ExitStack() as stack:
        run(f"kubectl create -f {definitions}; kubectl wait --for=condition=Established crd --all")
        (tmp_path / "source.yaml").write_text(SOURCE.replace(SERVICE, str(plane.node.address)))
        run(f"kubectl apply -f {tmp_path}/source.yaml")
        (tmp_path / "storage").mkdir()
        options = [f"--storage-path={tmp_path}/storage", "--metrics-addr=0", f"--health-addr={plane.localhost}:9440"]
        options += [f"--storage-addr={plane.localhost}:9090", "--storage-adv-addr=flux"]
        flux = stack.enter_context(subprocess.Popen([program, *options], env={"KUBECONFIG": f"{tmp_path}/admin.conf"}))
        stack.callback(flux.kill)
        source = "-n flux-system ocirepository/app"
        run(f"kubectl wait {source} --timeout=2m --for=condition=Ready")

        run("kubectl -n flux-system create secret generic key --from-file=cosign.pub")
        spec = {"ref": {"semver": "1.x"}, "interval": "2s", "verify": {"secretRef": {"name": "key"}}}
        run(f"kubectl patch {source} --type=merge -p '{json.dumps({'spec': spec})}'")
        run(f"kubectl wait {source} --timeout=2m --for=condition=SourceVerified")
        publisher.push_chart("1.2.0")
        publisher.sign("charts/app:1.2.0", bundle=False)
        chart, _ = update(plane, site(tmp_path / "site", publisher, signed(f"{CHART}:1.2.0")))
        run(f"kubectl wait {source} --timeout=2m --for='jsonpath={{.status.artifact.revision}}=1.2.0@{chart.digest}'")
