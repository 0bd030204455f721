"""The closure check accepts complete artifacts, and finds every kind of missing part in payloads and node files."""

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from ipaddress import IPv4Address
from pathlib import Path

import pytest
import yaml

from nodebake.builder.artifacts import served_images
from nodebake.builder.artifacts.node import pack, pack_beginning, settings
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.checks import closure
from nodebake.builder.model.cluster import BackupTarget, Cluster, LocalVolume, Node, Registry, Role
from nodebake.builder.model.files import File, Image
from nodebake.builder.render.overlays import CURRENT
from nodebake.builder.util.errors import BakeErrors
from nodebake.protocol.updates.generation import Generation, Lineage
from tests.support import samples
from tests.support.builder import artifacts

UNIT = "/etc/systemd/system/tried.service"
Errors = Callable[..., str]


@pytest.fixture(scope="module")
def parts(tmp_path_factory: pytest.TempPathFactory) -> artifacts.Parts:
    return artifacts.Parts(tmp_path_factory.mktemp("cache"))


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder with the secret stores of all clusters in this file."""
    return tmp_path_factory.mktemp("stores")


def node_files(cluster: Cluster, node: Node, parts: artifacts.Parts, folder: Path) -> list[File]:
    secrets = artifacts.secrets(folder, cluster)
    return artifacts.all_node_files(
        cluster, node, secrets, NOT_BUILT, image=parts.references, lineage=Lineage(Generation(7))
    )


def checked_payload(cluster: Cluster, node: Node, parts: artifacts.Parts) -> closure.CheckedPayload:
    """Check a machine's payload, and return the result as a later run reads it from the record."""
    images = parts.images if node.runs_kubelet else []
    checked = closure.check_payload(parts.payload(cluster, node), cluster, node.role, node.arch, images)
    return closure.CheckedPayload.from_record(json.loads(json.dumps(checked.as_record())))


@pytest.fixture(scope="module")
def payload(parts: artifacts.Parts) -> list[File]:
    """Return the payload files of control-1 in the cluster ha."""
    cluster = samples.ha()
    return parts.payload(cluster, cluster.control_planes[0])


@pytest.fixture(scope="module")
def plane(payload: list[File], parts: artifacts.Parts, folder: Path) -> list[File]:
    """Return the payload files and node files of control-1 in the cluster ha."""
    cluster = samples.ha()
    return [*payload, *node_files(cluster, cluster.control_planes[0], parts, folder)]


@pytest.fixture(scope="module")
def errors_of(parts: artifacts.Parts, payload: list[File], plane: list[File]) -> Errors:
    """Return a function that checks control-1 with other files, and returns the errors, or "" if there are none.

    Files that a test adds belong to the payload, or with in_node_files=True to the node files. Cluster objects are
    always node files. The result for a payload is reused, as in a build.
    """
    ha = samples.ha()
    payload_paths = {file.path for file in payload}
    node_paths = {file.path for file in plane} - payload_paths

    def is_node_file(path: str, in_node_files: bool) -> bool:
        belongs = in_node_files or path in node_paths or path.startswith("/etc/nodebake/objects/")
        return belongs and path not in payload_paths

    @cache
    def check_payload(files: tuple[File, ...], images: tuple[Image, ...]) -> closure.CheckedPayload:
        return closure.check_payload(files, ha, "control-plane", "amd64", images)

    def check(
        files: list[File], cluster: Cluster = ha, images: Sequence[Image] = (), *, in_node_files: bool = False
    ) -> str:
        node_files = [file for file in files if is_node_file(file.path, in_node_files)]
        payload = [file for file in files if file not in node_files]
        try:
            checked = check_payload(tuple(payload), tuple(images))
            closure.check_machine(checked, cluster, cluster.control_planes[0], node_files)
        except BakeErrors as errors:
            return str(errors)
        return ""

    return check


in_both_parts = pytest.mark.parametrize("in_node_files", [False, True], ids=["payload", "node files"])


@pytest.mark.parametrize("make", [samples.ha, samples.external_etcd, samples.balanced, samples.single])
def test_complete_artifacts_are_accepted(make: Callable[[], Cluster], parts: artifacts.Parts, folder: Path) -> None:
    cluster = make()
    for role, _ in cluster.payloads:
        payload = checked_payload(cluster, cluster.with_role(role)[0], parts)
        for node in cluster.with_role(role):
            closure.check_machine(payload, cluster, node, node_files(cluster, node, parts, folder))


@pytest.mark.parametrize("role", ["control-plane", "worker"])
def test_shared_files_may_refer_to_the_identity(role: Role, parts: artifacts.Parts, folder: Path) -> None:
    registry = Registry("registry.example.org:5000", mirrors=("https://mirror.example.org",))
    cluster = samples.ha(registries=(registry, Registry("docker.io")), vip=IPv4Address("192.168.10.9"))
    node = cluster.with_role(role)[0]
    shared = settings(cluster, role, parts.references)
    own = [file for file in node_files(cluster, node, parts, folder) if file not in shared]
    checked = closure.check_settings(checked_payload(cluster, node, parts), cluster, shared)
    closure.check_machine(checked, cluster, node, own)
    assert pack(own, mtime=0, beginning=pack_beginning(shared, mtime=0)).data


def test_the_path_of_a_backup_target_may_be_missing(parts: artifacts.Parts, folder: Path) -> None:
    cluster = replace(samples.external_etcd(), backup_target=BackupTarget("/mnt/backups"))
    node = cluster.etcd_members[0]
    files = node_files(cluster, node, parts, folder)
    assert any(b"ReadWritePaths=-/mnt/backups\n" in (file.data or b"") for file in files)
    closure.check_machine(checked_payload(cluster, node, parts), cluster, node, files)


def test_the_folder_of_a_local_volume_may_be_missing(parts: artifacts.Parts, folder: Path) -> None:
    cluster = samples.ha()
    volume = LocalVolume(name="data", path="/srv/data", size="1Gi", storage_class="local")
    node = cluster.workers[0]._replace(volumes=(volume,))
    cluster = replace(cluster, nodes=(*cluster.control_planes, node))
    closure.check_machine(
        checked_payload(cluster, node, parts), cluster, node, node_files(cluster, node, parts, folder)
    )


def test_the_result_for_a_payload_is_read_back_from_its_record(parts: artifacts.Parts) -> None:
    cluster = samples.ha()
    files = parts.payload(cluster, cluster.workers[0])
    checked = closure.check_payload(files, cluster, "worker", "amd64", parts.images)
    assert checked == checked_payload(cluster, cluster.workers[0], parts)
    assert "/opt/nodebake/current/bin/haproxy" in checked.names and "nodebake.local/coredns:v1" in checked.names
    required = {name for requirement in checked.requirements for name in requirement.any_of}
    assert (
        "/etc/nodebake/node.env" in required
        and "/etc/kubernetes/kube-proxy.yaml" in required
        and "/etc/crictl.yaml" not in required
    )


def test_some_errors_are_found_without_node_files(parts: artifacts.Parts) -> None:
    cluster = samples.ha()
    unit = File(UNIT, data=b"[Service]\nUser=etcd\nExecStart=/usr/bin/cat /usr/local/lib/closed\n")
    files = [*parts.payload(cluster, cluster.workers[0]), unit, File("/usr/local/lib/closed", data=b"", mode=0o600)]
    with pytest.raises(BakeErrors) as caught:
        closure.check_payload(files, cluster, "worker", "arm64", parts.images)
    errors = str(caught.value)
    assert "/bin/kubelet: this program is for amd64, but the machines are arm64" in errors
    assert "this unit runs as the user etcd, who cannot read /usr/local/lib/closed" in errors


def test_errors_in_node_files_name_the_machine(parts: artifacts.Parts, folder: Path) -> None:
    cluster = samples.ha()
    payload = checked_payload(cluster, cluster.workers[0], parts)
    for node in cluster.workers:
        files = node_files(cluster, node, parts, folder)
        closure.check_machine(payload, cluster, node, files)
        remaining = [file for file in files if file.path != "/etc/nodebake/node.env"]
        with pytest.raises(
            BakeErrors, match=f"{node.name}:/etc/systemd/system/kubelet.service: this file refers to /etc/nod"
        ):
            closure.check_machine(payload, cluster, node, remaining)
        with pytest.raises(BakeErrors, match=f"{node.name}:/etc/tried.conf: this file refers to /srv/absent"):
            closure.check_machine(payload, cluster, node, [*files, File("/etc/tried.conf", data=b"x = /srv/absent\n")])


@pytest.mark.parametrize("path", ["/etc/crictl.yaml", f"{CURRENT}/bin/haproxy", "/etc/sysctl.d"])
def test_node_files_must_not_repeat_files_of_the_payload(path: str, parts: artifacts.Parts, folder: Path) -> None:
    cluster = samples.ha()
    node = cluster.workers[0]
    files = [*node_files(cluster, node, parts, folder), File(path, data=b"")]
    with pytest.raises(BakeErrors, match=f"worker-1:{path}: this file is also in the payload"):
        closure.check_machine(checked_payload(cluster, node, parts), cluster, node, files)


def test_each_file_in_the_api_server_s_arguments_is_required(plane: list[File], errors_of: Errors) -> None:
    for path in (
        "/etc/kubernetes/pki/kube-apiserver.crt",
        "/etc/kubernetes/encryption.yaml",
        "/etc/kubernetes/audit-policy.yaml",
        "/etc/nodebake/node.env",
        "/etc/kubernetes/pki/etcd-ca.crt",
    ):
        assert f"refers to {path}," in errors_of([file for file in plane if file.path != path]), path


@pytest.mark.parametrize("name", ["kubelet", "etcd", "containerd", "kube-proxy", "flanneld", "runc"])
def test_each_program_is_required(plane: list[File], name: str, errors_of: Errors) -> None:
    remaining = [file for file in plane if not file.path.endswith(f"/bin/{name}")]
    assert f"refers to /opt/nodebake/current/bin/{name}," in errors_of(remaining)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("ExecStart=/usr/bin/absent", "refers to /usr/bin/absent,"),
        ("ExecStart=/usr/bin/sleep 1 --config=/etc/absent.conf", "refers to /etc/absent.conf,"),
        ("ExecStart=/usr/bin/sleep --socket=unix:///srv/absent", "refers to /srv/absent,"),
        ("EnvironmentFile=/etc/absent/x${NAME}", "refers to /etc/absent,"),
        ("After=absent.service", "After= refers to the unit absent.service,"),
        ("Wants=tried.service", "Wants= refers to the unit itself"),
        ("User=etcd\nExecStart=/usr/bin/cat /etc/kubernetes/encryption.yaml", "this unit runs as the user etcd"),
        ("LoadCredential=x:/etc/absent.key", "refers to /etc/absent.key,"),
        ("ExecStart=/usr/bin/cat %d/sa.key", "uses the credential sa.key, but does not load it"),
    ],
)
@in_both_parts
def test_wrong_references_in_a_unit_are_errors(
    plane: list[File], line: str, error: str, in_node_files: bool, errors_of: Errors
) -> None:
    unit = File(UNIT, data=f"[Unit]\n[Service]\n{line}\n".encode())
    assert error in errors_of([*plane, unit], in_node_files=in_node_files)


@pytest.mark.parametrize(
    "line",
    [
        "ExecStart=/usr/bin/sleep 1",
        "ExecStart=/bin/openssl",
        "User=etcd\nLoadCredential=key:/etc/kubernetes/encryption.yaml\nExecStart=/usr/bin/cat %d/key",
        "ExecStart=/opt/nodebake/current/bin/kubelet --root-dir=/var/lib/kubelet/x",
        "EnvironmentFile=-/etc/optional",
        "ConditionPathExists=/etc/optional",
        "# /etc/a-word-in-a-comment",
        "Environment=PATH=/opt/other/bin:/usr/bin",
        "Documentation=https://example.org/etc/x",
        "After=network-online.target kubelet.service",
    ],
)
@in_both_parts
def test_correct_references_in_a_unit_are_accepted(
    plane: list[File], line: str, in_node_files: bool, errors_of: Errors
) -> None:
    assert (
        errors_of([*plane, File(UNIT, data=f"[Unit]\n[Service]\n{line}\n".encode())], in_node_files=in_node_files) == ""
    )


@in_both_parts
def test_a_script_that_calls_a_missing_program_is_an_error(
    plane: list[File], in_node_files: bool, errors_of: Errors
) -> None:
    script = File("/usr/local/lib/tried", data=b"#!/bin/sh\nsed x | absent-program\n", mode=0o755)
    assert "calls the program absent-program," in errors_of([*plane, script], in_node_files=in_node_files)


@in_both_parts
def test_a_script_with_a_syntax_error_is_an_error(plane: list[File], in_node_files: bool, errors_of: Errors) -> None:
    script = File("/usr/local/lib/tried", data=b"#!/bin/sh\nif true; then\n", mode=0o755)
    assert "cannot parse this shell script: 2:" in errors_of([*plane, script], in_node_files=in_node_files)


@in_both_parts
def test_a_drop_in_without_its_unit_is_an_error(plane: list[File], in_node_files: bool, errors_of: Errors) -> None:
    part = File("/etc/systemd/system/absent.service.d/10.conf", data=b"[Service]\n")
    assert "extends the unit absent.service," in errors_of([*plane, part], in_node_files=in_node_files)


@pytest.mark.parametrize("link", ["absent", "../../etc/absent", "/etc/absent", "tried"])
@in_both_parts
def test_a_dangling_link_is_an_error(plane: list[File], link: str, in_node_files: bool, errors_of: Errors) -> None:
    assert "which is not in the artifact" in errors_of(
        [*plane, File("/usr/local/lib/tried", link=link)], in_node_files=in_node_files
    )


def test_a_program_for_another_architecture_is_an_error(
    plane: list[File], parts: artifacts.Parts, errors_of: Errors
) -> None:
    other = parts.binary("kubelet", machine=183)
    changed = [replace(file, source=other.path, sha256=other.sha256) if file.path.endswith("/bin/kubelet") else file
               for file in plane]  # fmt: skip
    assert "this program is for arm64, but the machines are amd64" in errors_of(changed)


def test_a_file_that_is_not_a_program_is_an_error(plane: list[File], parts: artifacts.Parts, errors_of: Errors) -> None:
    other = parts.fetched("bridge", b"<html>404</html>", "x")
    changed = [replace(file, source=other.path, sha256=other.sha256) if file.path.endswith("/cni/bridge") else file
               for file in plane]  # fmt: skip
    assert "neither ELF nor a script" in errors_of(changed)


def test_the_agent_needs_its_python(plane: list[File], errors_of: Errors) -> None:
    assert "the agent needs python" in errors_of([file for file in plane if "/bin/python" not in file.path])


def with_images(plane: list[File], images: Sequence[Image]) -> list[File]:
    [catalog], _ = served_images.for_payload(images, {})
    return [catalog if file.path == catalog.path else file for file in plane]


def with_renamed(plane: list[File], parts: artifacts.Parts, name: str, reference: str) -> list[File]:
    return with_images(plane, [parts.image(name, reference) if item.name == name else item for item in parts.images])


def test_the_sandbox_image_must_be_in_the_payload(plane: list[File], parts: artifacts.Parts, errors_of: Errors) -> None:
    errors = errors_of(with_renamed(plane, parts, "pause", "nodebake.local/pause:other"), images=parts.images)
    assert "refers to the sandbox image nodebake.local/pause:3.10.2," in errors
    assert "the artifact lacks the image nodebake.local/pause:3.10.2" in errors


def test_images_of_cluster_objects_must_be_in_the_payload(
    plane: list[File], parts: artifacts.Parts, errors_of: Errors
) -> None:
    errors = errors_of(with_renamed(plane, parts, "coredns", "nodebake.local/coredns:other"))
    assert "10-cluster.yaml: this file refers to the image nodebake.local/coredns:v1," in errors


def objects(item: str) -> File:
    """Return a file of cluster objects with one item. item: its kind, and its other fields in YAML."""
    listed = {"kind": "List", "items": [yaml.safe_load(f"{{kind: {item}}}")]}
    return File("/etc/nodebake/objects/50-extra.yaml", data=json.dumps(listed).encode())


def pod(spec: str) -> File:
    """Return a file of cluster objects with one Pod. spec: YAML."""
    return objects(f"Pod, spec: {spec}")


def test_an_image_in_a_registry_may_be_missing(plane: list[File], errors_of: Errors) -> None:
    files = [*plane, pod("{containers: [{image: 'registry.example/app:1'}]}")]
    assert "refers to the image registry.example/app:1," in errors_of(files)
    assert errors_of(files, samples.ha(registries=(Registry("registry.example", pull_all=True),))) == ""


@pytest.mark.parametrize(
    ("spec", "error"),
    [
        ("containers: [{image: app}]", ""),
        ("containers: [{image: 'app:1', imagePullPolicy: Always}]", ""),
        ("containers: [{image: 'app:2', imagePullPolicy: Always}]", "refers to the image app:2,"),
        ("volumes: [{name: v, image: {reference: data}}]", ""),
        ("volumes: [{name: v, image: {reference: 'gone:1'}}]", "refers to the image gone:1,"),
        ("volumes: [{name: v, configMap: {name: image}}]", ""),
    ],
)
def test_a_baked_image_may_have_any_pull_policy(
    plane: list[File], parts: artifacts.Parts, errors_of: Errors, spec: str, error: str
) -> None:
    added = [parts.image(name, f"docker.io/library/{name}") for name in ("app:1", "app:latest", "data:latest")]
    errors = errors_of([*with_images(plane, [*parts.images, *added]), pod(f"{{{spec}}}")])
    assert error in errors and (error or not errors), errors


@pytest.mark.parametrize(
    ("item", "images"),
    [
        # Deployments of prometheus-operator and cert-manager, and a Prometheus
        (
            "Pod, spec: {containers: [{args: [--prometheus-config-reloader=quay.io/p/r:v0.93.1]}]}",
            "quay.io/p/r:v0.93.1",
        ),
        ("Pod, spec: {containers: [{args: [--v=2, --acme-http01-solver-image=quay.io/s:1]}]}", "quay.io/s:1"),
        ("Prometheus, spec: {version: 3.13.2, image: 'quay.io/p/p:v3.13.2'}", "quay.io/p/p:v3.13.2"),
        ("Pod, spec: {containers: [{command: [run, --image, 'app:2']}]}", "app:2"),
        ("Pod, spec: {containers: [{env: [{name: SIDECAR_IMAGE, value: 'app:2'}]}]}", "app:2"),
        ("Pod, spec: {containers: [{env: [{name: SIDECAR, value: 'localhost:5000/app:2'}]}]}", "localhost:5000/app:2"),
        (f"Other, spec: {{sidecar: 'a.example/b@sha256:{'0' * 64}'}}", f"a.example/b@sha256:{'0' * 64}"),
        ("Other, spec: {baseImage: quay.io/p/p, tag: v3}", "quay.io/p/p:v3"),
        ("Other, spec: {image: {registry: quay.io, repository: p/p, tag: v3}}", "quay.io/p/p:v3"),
        ('ConfigMap, data: {pod.yaml: "# image: no:1\\n- image: app:2\\n"}', "app:2"),
        ("""ConfigMap, data: {pod.json: '{"image": "app:2", "x": 1}'}""", "app:2"),
    ],
)
def test_images_that_a_controller_starts_are_required(
    plane: list[File], errors_of: Errors, item: str, images: str
) -> None:
    errors = errors_of([*plane, objects(item)])
    assert f"refers to the image {images}," in errors
    assert "add the image to images, or its registry" in errors


@pytest.mark.parametrize(
    "text",
    [
        "--url=https://example.org/a/b:v1.2",
        "--upstream=dns.example.org:53",
        "--allow=10.0.0.0/8:443",
        "--module=github.com/a/b@v1.2.3",
        "--taint=node-role.kubernetes.io/control-plane:NoSchedule",
        "--resource=example.com/gpu:1",
        "--image-pull-policy=IfNotPresent",
        "quay.io/a/b:v1.2 is an image",
        "quay.io/a/b",
        "a/b:v1.2",
    ],
)
def test_text_that_resembles_an_image_is_accepted(plane: list[File], errors_of: Errors, text: str) -> None:
    assert errors_of([*plane, objects(f"Pod, spec: {{containers: [{{args: ['{text}']}}]}}")]) == ""


def test_custom_resource_definitions_require_no_image(plane: list[File], errors_of: Errors) -> None:
    assert errors_of([*plane, objects("CustomResourceDefinition, spec: {image: 'quay.io/a/b:v1.2'}")]) == ""


def test_all_errors_are_reported_together(plane: list[File], errors_of: Errors) -> None:
    remaining = [file for file in plane if not file.path.endswith(("/bin/kubelet", "/bin/etcd"))]
    errors = errors_of(remaining)
    assert "bin/kubelet, which" in errors and "bin/etcd, which" in errors
