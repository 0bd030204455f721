"""Check that artifacts contain exactly the secrets that the audit table lists, and that others fail the build."""

import base64
import json
import re
import statistics
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import pytest
import yaml

from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts import seed
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.checks import secret_placement
from nodebake.builder.credentials import certificates, pki, store, tokens
from nodebake.builder.credentials.profiles import AUTHORITIES, PROFILES, admin_owner
from nodebake.builder.model.cluster import BackupTarget, Cluster, ManifestFile, Node, Registry
from nodebake.builder.model.files import File
from nodebake.builder.util.errors import BakeErrors
from nodebake.protocol.updates.generation import Generation, Lineage
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.security.secret_values import PASSWORD, forms, values

OBJECTS = "/etc/nodebake/objects/10-cluster.yaml"
PKI = "/etc/kubernetes/pki"


@dataclass(frozen=True)
class BuildHost:
    """A cluster with every kind of secret, its secret store, and replacements for the downloaded files."""

    cluster: Cluster
    secrets: store.Secrets
    parts: artifacts.Parts
    folder: Path

    @property
    def audit(self) -> secret_placement.Audit:
        return secret_placement.Audit(self.cluster, self.secrets)

    def node_files(self, node: Node) -> list[File]:
        image = self.parts.references
        return artifacts.all_node_files(
            self.cluster, node, self.secrets, NOT_BUILT, image=image, lineage=Lineage(Generation(7))
        )

    def seed(self, node: Node) -> dict[str, bytes]:
        return seed.documents(self.cluster, node, self.secrets, sha256="ab" * 32)

    def bake(self, node: Node) -> tuple[Path, Path]:
        """Write the artifacts of a machine. Return the paths of its node tarball and its seed."""
        _, tarball = artifacts.bake(self.folder, self.cluster, node, self.parts, self.secrets)
        documents = self.seed(node)
        iso = seed.write(documents, tarball, self.folder / f"{node.name}.iso", mtime=artifacts.MTIME)
        return tarball, iso


def build_host(cluster: Cluster, parts: artifacts.Parts, folder: Path) -> BuildHost:
    password = folder / "password"
    objects = folder / "objects.yaml"
    password.write_text(f"{PASSWORD}\n")
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tls"}}
    key = base64.b64encode(pki.new_key("ecdsa-p256")).decode()
    objects.write_text(yaml.safe_dump({**secret, "data": {"tls.key": key}}))
    cluster = replace(
        cluster,
        bake_ssh_host_keys=True,
        registries=(Registry("registry.example", username="robot", password_file=password),),
        extra_objects=(ManifestFile(objects),),
    )
    return BuildHost(cluster, artifacts.secrets(folder, cluster), parts, folder)


@pytest.fixture(scope="module")
def parts(tmp_path_factory: pytest.TempPathFactory) -> artifacts.Parts:
    return artifacts.Parts(tmp_path_factory.mktemp("cache"))


@pytest.fixture(scope="module")
def ha(parts: artifacts.Parts, tmp_path_factory: pytest.TempPathFactory) -> BuildHost:
    return build_host(samples.ha(), parts, tmp_path_factory.mktemp("ha"))


# ---- finished artifacts, opened with other programs and searched in another way -------------------------------------


def opened(archive: Path, folder: Path) -> Path:
    folder.mkdir(parents=True)
    program = ["bsdtar", "-xf"] if archive.suffix == ".iso" else ["tar", "--no-same-owner", "-xf"]
    subprocess.run([*program, archive, "-C", folder], check=True)
    return folder


def secrets_below(folder: Path, secrets: dict[str, bytes]) -> set[tuple[str, str]]:
    """Return (path, secret) for each secret that a file below a folder contains."""
    paths = [path for path in folder.rglob("*") if path.is_file() and not path.is_symlink()]
    pairs = tuple(secrets.items())
    return {(f"/{path.relative_to(folder)}", name) for path in paths for name in secrets_in(path.read_bytes(), pairs)}


@cache  # machines of a cluster have most files in common
def secrets_in(data: bytes, secrets: tuple[tuple[str, bytes], ...]) -> list[str]:
    # Keys in PEM format have line breaks. A kubeconfig contains the PEM text in base64.
    pieces = [piece for piece in re.findall(rb"[A-Za-z0-9+/=]{100,}", data) if len(piece) % 4 != 1]
    inner = b"\0".join(base64.b64decode(piece + b"=" * (-len(piece) % 4)) for piece in pieces)
    whole = b"\0".join({data, inner, b"".join(data.split()), b"".join(inner.split())})
    return [name for name, value in secrets if any(form in whole for form in forms(value))]


def expected(cluster: Cluster, node: Node) -> set[tuple[str, str]]:
    """Return (path, secret) for each secret that a machine may have."""
    host = {("/etc/ssh/ssh_host_ed25519_key", f"{node.name}: ssh")}
    joins = {("/etc/kubernetes/bootstrap-kubelet.conf", f"{node.name}: token")}
    pulls = {("/var/lib/kubelet/config.json", "password")}
    member = {(f"/etc/etcd/pki/{name}.key", f"{node.name}: etcd-{name}") for name in ("server", "peer", "client")}
    clients = ("kube-apiserver", "kube-apiserver-kubelet-client", "kube-apiserver-etcd-client", "front-proxy-client")
    plane = {
        *((f"{PKI}/{name}.key", f"{node.name}: {name}") for name in (*clients, "content", "content-api-client")),
        ("/etc/nodebake/workers.key", "_workers: update"),
        ("/etc/nodebake/saved-objects.key", "saved objects"),
        ("/etc/kubernetes/metrics-server/server.key", f"{node.name}: metrics-server"),
        ("/etc/kubernetes/controller-manager.conf", f"{node.name}: kube-controller-manager"),
        ("/etc/kubernetes/scheduler.conf", f"{node.name}: kube-scheduler"),
        (f"{PKI}/kubernetes-ca.key", "kubernetes CA"),
        (f"{PKI}/kubelet-serving-ca.key", "kubelet-serving CA"),
        (f"{PKI}/sa.key", "service account"),
        ("/etc/kubernetes/encryption.yaml", "encryption"),
        *(("/etc/nodebake/objects/90-tokens.yaml", f"{other.name}: token") for other in cluster.kubelets),
    }
    if node.role == "worker":
        return host | joins | pulls
    host.add(("/etc/nodebake/update.key", f"{node.name}: update"))
    if node.role != "load-balancer":
        host.add(("/etc/etcd/pki/backup.key", "backup"))
    if node.role == "control-plane":
        return host | joins | pulls | plane | (member if node.runs_etcd else set())
    return host | (member if node.role == "etcd" else set())


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [samples.balanced, samples.external_etcd, samples.single], ids=lambda make: make.__name__
)
def test_finished_artifacts_contain_exactly_the_allowed_secrets(
    make: Callable[[], Cluster], parts: artifacts.Parts, tmp_path: Path
) -> None:
    built = build_host(make(), parts, tmp_path)
    secrets = values(built.secrets)
    assert len(secrets) == len(set(secrets.values())) > 15
    for node in built.cluster.nodes:
        tarball, iso = built.bake(node)
        media = opened(iso, tmp_path / "media" / node.name)
        assert (media / "node.tar").read_bytes() == tarball.read_bytes()
        members = opened(media / "node.tar", tmp_path / "members" / node.name)
        on_machine = opened(members / "node-files.tar.gz", tmp_path / "machines" / node.name)
        (media / "node.tar").unlink()
        assert secrets_below(media, secrets) == set()
        assert secrets_below(on_machine, secrets) == expected(built.cluster, node)
        masters = subprocess.run(["grep", "-rl", "system:masters", on_machine / "etc/kubernetes"], capture_output=True)
        assert masters.stdout == b""
        payload = parts.payload(built.cluster, node)
        pairs = tuple(secrets.items())
        assert not [file.path for file in payload if file.data is not None and secrets_in(file.data, pairs)]
        built.audit.node_files(built.node_files(node), node)
        built.audit.payload(payload, "the payload")
    texts = [subject(path) for path in (tmp_path / "machines").glob("*/etc/**/*.crt")]
    assert texts and not [text for text in texts if "system:masters" in text or "nodebake:admin" in text]


def subject(certificate: Path) -> str:
    command: list[str | Path] = ["openssl", "x509", "-noout", "-subject", "-in", certificate]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


# ---- violations of the table ----------------------------------------------------------------------------------------


def rejection(host: BuildHost, node: Node, files: list[File]) -> str:
    with pytest.raises(BakeErrors) as errors:
        host.audit.node_files(files, node)
    return str(errors.value)


def test_keys_of_the_build_host_are_found_in_node_files(ha: BuildHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """The recipes use the profile table. The audit finds the mistake in it."""
    plane = ha.cluster.control_planes[0]
    worker = ha.cluster.workers[0]
    for name in ("etcd", "front-proxy"):
        wrong = [replace(spec, key=f"{PKI}/{name}-ca.key") if spec.name == name else spec for spec in AUTHORITIES]
        monkeypatch.setattr(certificates, "AUTHORITIES", wrong)
        assert f"{PKI}/{name}-ca.key: this file must not contain the {name} CA key" in rejection(
            ha, plane, ha.node_files(plane)
        )
    monkeypatch.undo()

    [etcd] = [spec for spec in PROFILES if spec.name == "etcd-client"]
    keys = {**ha.secrets.leaf_keys, (worker.name, "etcd-client"): ha.secrets.leaf_keys[plane.name, "etcd-client"]}
    broken = replace(ha, secrets=replace(ha.secrets, leaf_keys=keys))
    monkeypatch.setattr(certificates, "profiles_of", lambda cluster, node: (replace(etcd, holder="worker"),))
    assert "/etc/etcd/pki/client.key: this file must not contain the etcd-client key of" in rejection(
        ha, worker, broken.node_files(worker)
    )
    monkeypatch.undo()

    [admin] = [spec for spec in PROFILES if spec.holder == "build-host"]
    keys = {**ha.secrets.leaf_keys, (plane.name, "admin"): ha.secrets.leaf_keys[admin_owner("admin"), "admin"]}
    broken = replace(ha, secrets=replace(ha.secrets, leaf_keys=keys))
    where = replace(admin, holder="control-plane", path="/etc/kubernetes/admin")
    monkeypatch.setattr(certificates, "profiles_of", lambda cluster, node: (where,))
    assert "/etc/kubernetes/admin.conf: this file must not contain the admin key" in rejection(
        ha, plane, broken.node_files(plane)
    )


def test_the_table_never_allows_keys_of_the_build_host() -> None:
    for authority in AUTHORITIES:
        kind = secret_placement._kind_of_authority(replace(authority, key="/etc/somewhere.key"))
        assert bool(kind.locations) == (authority.name in ("kubernetes", "kubelet-serving"))
    spec = PROFILES[0]
    assert secret_placement._kind_of_certificate(spec).locations
    for wrong in (
        replace(spec, holder="worker"),
        replace(spec, holder="load-balancer"),
        replace(spec, organization="system:masters"),
        replace(spec, common_name="nodebake:admin:alice:0123456789ab"),
    ):
        assert not secret_placement._kind_of_certificate(wrong).locations


def test_secrets_of_another_machine_are_found(ha: BuildHost) -> None:
    first, other = ha.cluster.workers[:2]
    wrong = rejection(ha, first, ha.node_files(other))
    assert f"{tokens.PATH}: this file must not contain the bootstrap token of {other.name}" in wrong
    assert f"{nodes.HOST_KEY}: this file must not contain the baked SSH host key" in wrong
    wrong = rejection(ha, first, ha.node_files(ha.cluster.control_planes[0]))
    assert "this file must not contain the encryption key" in wrong and "more secrets" in wrong
    assert f"{PKI}/sa.key: this path is for a secret" in wrong
    wrong = rejection(ha, ha.cluster.control_planes[1], ha.node_files(ha.cluster.control_planes[0]))
    assert "kube-apiserver.key: this file must not contain the kube-apiserver key of control-1" in wrong
    assert "kubernetes-ca.key" not in wrong


def test_tokens_of_denied_machines_are_in_no_artifact(ha: BuildHost) -> None:
    denied = [node._replace(denied=node.name == "worker-2") for node in ha.cluster.nodes]
    without = replace(ha, cluster=replace(ha.cluster, nodes=tuple(denied)))
    plane = ha.cluster.control_planes[0]
    without.audit.node_files(without.node_files(plane), plane)
    assert "90-tokens.yaml: this file must not contain the bootstrap token of worker-2" in rejection(
        without, plane, ha.node_files(plane)
    )


def test_a_secret_that_others_can_read_is_an_error(ha: BuildHost) -> None:
    plane = ha.cluster.control_planes[0]
    for change in ({"mode": 0o640}, {"owner": "etcd"}):
        files = [replace(f, **change) if f.path == f"{PKI}/sa.key" else f for f in ha.node_files(plane)]
        assert f"{PKI}/sa.key: this file contains a secret: set its owner to root and its mode to 0600" in rejection(
            ha, plane, files
        )


def everywhere(value: bytes) -> list[bytes]:
    return [
        value,
        json.dumps({"a": value.decode()}).encode(),
        yaml.safe_dump({"a": {"b": value.decode()}}).encode(),
        base64.b64encode(value),
        b"export KEY='" + base64.b64encode(base64.b64encode(value)) + b"'\n",
    ]


@pytest.mark.parametrize("where", ["/usr/local/lib/tried", "/etc/nodebake/node.env", OBJECTS, "/etc/tried.key"])
def test_each_secret_is_found_in_any_encoding(ha: BuildHost, where: str) -> None:
    plane = ha.cluster.control_planes[0]
    secrets = ha.secrets
    secret = {
        "kubernetes CA key": secrets.authorities["kubernetes"].key_pem,
        "etcd CA key": secrets.authorities["etcd"].key_pem,
        "front-proxy CA key": secrets.authorities["front-proxy"].key_pem,
        "signing key of artifacts": secrets.signing.private_pem,
        "service account key": secrets.service_account.private_pem,
        "encryption key for Secrets": base64.b64encode(secrets.encryption_keys[1]),
        "seed of serial numbers": base64.b64encode(secrets.serial_seed),
        "admin key": certificates.admin_conf(ha.cluster, secrets, "admin"),
        "bootstrap token of worker-1": f"token: {secrets.tokens['worker-1'].bearer}".encode(),
        "baked SSH host key of worker-1": secrets.ssh_host_keys["worker-1"].private,
    }
    if where != OBJECTS:
        secret["registry password"] = PASSWORD.encode()
    for name, value in secret.items():
        for data in everywhere(value):
            file = File(where, data=data, mode=0o600)
            assert f"{where}: this file must not contain the {name}\n" in rejection(ha, plane, [file])
            with pytest.raises(
                BakeErrors, match=re.escape(f"payload worker:{where}: this file must not contain the {name}\n")
            ):
                ha.audit.payload([file], "payload worker")


@pytest.mark.parametrize(
    "path",
    ["/etc/kubernetes/admin.conf", "/etc/x.key", "/etc/ssh/ssh_host_rsa_key", "/root/.ssh/id_rsa", f"{PKI}/sa.key"],
)
def test_files_with_names_of_secrets_are_errors(ha: BuildHost, path: str) -> None:
    worker = ha.cluster.workers[0]
    assert f"{path}: this path is for a secret" in rejection(ha, worker, [File(path, data=b"")])
    with pytest.raises(BakeErrors, match=re.escape(path)):
        ha.audit.payload([File(path, link="elsewhere")], "payload worker")


def test_only_a_backup_target_without_a_login_may_be_in_the_shared_settings(ha: BuildHost) -> None:
    cluster = replace(ha.cluster, backup_target=BackupTarget("/mnt/backups"))
    settings = nodes.settings(cluster, "control-plane", ha.parts.references)
    replace(ha, cluster=cluster).audit.payload(settings, "settings")
    with pytest.raises(BakeErrors, match=r"rclone\.conf: this path is for a secret"):
        ha.audit.payload(settings, "settings")


def test_unknown_secrets_are_found_by_their_format_in_artifacts(ha: BuildHost) -> None:
    worker = ha.cluster.workers[0]
    plane = ha.cluster.control_planes[0]
    unknown_key = pki.new_key("ecdsa-p256")
    wrong = rejection(ha, worker, [File("/etc/tried", data=unknown_key)])
    assert (
        "worker-1:/etc/tried: this file must not contain a private key (PEM), which is not from the secret store"
        in wrong
    )
    ha.audit.node_files([File(OBJECTS, data=unknown_key, mode=0o600, owner="nodebake")], plane)
    assert OBJECTS in rejection(ha, worker, [File(OBJECTS, data=b"", mode=0o600, owner="nodebake")])


def test_secrets_in_the_documents_of_a_seed_are_found(ha: BuildHost) -> None:
    worker = ha.cluster.workers[0]
    documents = ha.seed(worker)
    ha.audit.seed(documents, worker)
    secret = ha.secrets.tokens["worker-1"].bearer.encode()
    with pytest.raises(
        BakeErrors, match="worker-1's ISO:/user-data: this file must not contain the bootstrap token of worker-1"
    ):
        ha.audit.seed({**documents, "user-data": documents["user-data"] + b"# " + secret}, worker)


@pytest.mark.slow
def test_the_audit_of_a_machine_does_not_slow_down_with_the_cluster(parts: artifacts.Parts, tmp_path: Path) -> None:
    def usual_time(workers: int) -> float:
        """Return the median CPU seconds of a worker's check. On a busy virtual machine, single times can be 0."""
        machines = [samples.node(f"worker-{i}", "worker", 20) for i in range(1, workers + 1)]
        cluster = samples.ha(nodes=(*samples.ha().control_planes, *machines))
        host = BuildHost(cluster, artifacts.secrets(tmp_path / str(workers), cluster), parts, tmp_path)
        checker = host.audit
        times = []
        for node, files, documents in [(node, host.node_files(node), host.seed(node)) for node in machines[:50]]:
            started = time.process_time()
            checker.node_files(files, node)
            checker.seed(documents, node)
            times.append(time.process_time() - started)
        return statistics.median(times)

    assert usual_time(5000) < 3 * usual_time(50)


# ---- the table ------------------------------------------------------------------------------------------------------


def test_every_secret_of_a_store_is_in_the_table(ha: BuildHost) -> None:
    names = {kind.name for kind in secret_placement.TABLE}
    assert len(names) == len(secret_placement.TABLE)
    for name in ha.secrets.authorities:
        assert f"{name} CA key" in names
    for _, profile in ha.secrets.leaf_keys:
        assert f"{profile} key" in names
