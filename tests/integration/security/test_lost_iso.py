"""Try every secret file of a lost control plane ISO on the generation after "Revoke a control plane's ISO"."""

import re
import tarfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pyrage
import pytest
import yaml
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from nodebake.agent.content.membership import Membership
from nodebake.agent.content.node_users import NodeUsers
from nodebake.builder.addons.metrics.objects import METRICS_HOST
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts.payload import NOT_BUILT, BuiltPayload
from nodebake.builder.artifacts.update import Update
from nodebake.builder.checks import secret_placement
from nodebake.builder.credentials import pki, rotation, store, tokens
from nodebake.builder.credentials.profiles import PKI, PROFILES, CertificateSpec, KeyPair
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import BackupTarget, Cluster, Node, Registry
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rotation import KINDS
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.manual import runbook
from tests.support.security.certificates import Pair, Refused, embedded, handshake

pytestmark = pytest.mark.slow

PAGE = "revoke-a-control-planes-iso"
LOST = "control-3"
NOW = datetime.now(UTC)
AGE_HEADER = b"age-encryption.org/v1\n"
WITHOUT_SECRET = {
    paths.INVENTORY,  # public IDs of tokens
    "/etc/nodebake/objects/00-rights.yaml",  # public IDs of administrators
    paths.CONSOLE_PASSWORD,  # the hash of 96 random bits, which nobody can guess
}

Iso = dict[str, bytes]  # path -> content


class Site:
    """One generation: the files of control-1, and a bundle with the rounds of all rotations."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster = cluster
        self.folder = folder
        self.secrets = store.open(folder / "store", cluster, now=NOW)
        self.files = self.iso("control-1")
        self.encrypted_files = list(self._bundle())

    def node_files(self, node: Node) -> list[File]:
        return artifacts.all_node_files(self.cluster, node, self.secrets, NOT_BUILT, image=nodes.any_images())

    def iso(self, name: str) -> Iso:
        files = self.node_files(self.cluster.node(name))
        secret_placement.Audit(self.cluster, self.secrets).node_files(files, self.cluster.node(name))
        return {file.path: file.data or b"" for file in files}

    def _bundle(self) -> Iterator[bytes]:
        """Yield each machine's encrypted files in each round. Even denied machines are included."""
        updates = [Update(self.cluster, keys, Lineage(Generation(7)), {}) for keys in rotation.rounds(self.secrets)]
        built = BuiltPayload.of([Blob.of("layers/debian-0.img", b"layer")], "agent")
        for update in updates:
            for node in self.cluster.nodes:
                update.add(node, nodes.Packed(b"files", 5), built)
        updates[-1].write(self.folder / "update.tar", earlier=updates[:-1])
        with tarfile.open(self.folder / "update.tar") as bundle:
            for member in bundle:
                if member.name.endswith(".age") and (content := bundle.extractfile(member)):
                    yield from (AGE_HEADER + rest for rest in content.read().split(AGE_HEADER)[1:])

    def pair(self, name: str) -> Pair:
        return self.files[f"{PKI}/{name}.crt"], self.files[f"{PKI}/{name}.key"]

    def accepts(self, pair: Pair, authority: str, *, server_name: str = "") -> bool:
        """Return whether a TLS handshake succeeds. The pair is the client's, unless the server's name is given."""
        own_ca = self.files[paths.KUBERNETES_CA]
        trusted = self.files[f"{PKI}/{authority}-ca.crt"]
        connect = partial(handshake, name=server_name or "localhost", tmp_path=self.folder)
        with suppress(Refused):
            if server_name:
                connect(pair, self.pair("kube-apiserver-kubelet-client"), server_ca=trusted, client_ca=own_ca)
            else:
                connect(self.pair("kube-apiserver"), pair, server_ca=own_ca, client_ca=trusted)
            return True
        return False


def certificate_works(spec: CertificateSpec, iso: Iso, path: str, site: Site) -> bool:
    if spec.form == "pair":
        pair = iso[f"{spec.path}.crt"], iso[path]
    else:
        pair = embedded(iso[path], "certificate"), embedded(iso[path], "key")
    name = METRICS_HOST if spec.name == "metrics-server" else "localhost"
    as_server = spec.server and site.accepts(pair, spec.authority, server_name=name)
    return as_server or (spec.client and site.accepts(pair, spec.authority))


def forged_certificate_works(authority: str, iso: Iso, path: str, site: Site) -> bool:
    key = pki.new_key("ecdsa-p256")
    subject = pki.Subject("thief", "system:masters", server=True, client=True, sans=("localhost",))
    issuer = KeyPair(iso[f"{PKI}/{authority}-signer.crt"], iso[path])
    day = timedelta(days=1)
    pair = pki.leaf(subject, key, issuer, start=NOW - day, end=NOW + day, serial_seed=bytes(32)), key
    return site.accepts(pair, authority) or site.accepts(pair, authority, server_name="localhost")


def forged_token_works(iso: Iso, path: str, site: Site) -> bool:
    """Sign as for a service account token with ES256, and verify with each key that the API server has."""
    private = serialization.load_pem_private_key(iso[path], None)
    assert isinstance(private, ec.EllipticCurvePrivateKey)
    algorithm = ec.ECDSA(hashes.SHA256())
    signature = private.sign(b"header.claims", algorithm)
    for pem in re.findall(rb"-----BEGIN.+?-----END[^\n]+", site.files[f"{PKI}/sa.pub"], re.DOTALL):
        public = serialization.load_pem_public_key(pem)
        assert isinstance(public, ec.EllipticCurvePublicKey)
        with suppress(InvalidSignature):
            public.verify(signature, b"header.claims", algorithm)
            return True
    return False


def opens(keys: bytes, encrypted: bytes) -> bool:
    with suppress(pyrage.DecryptError):
        return bool(pyrage.decrypt(encrypted, [*map(pyrage.x25519.Identity.from_str, keys.decode().split())]))
    return False


def opens_new_objects(iso: Iso, path: str, site: Site) -> bool:
    return site.files[paths.OBJECTS_KEY].split()[0] in iso[path].split()


def opens_a_new_backup(iso: Iso, path: str, site: Site) -> bool:
    """Encrypt like `age --encrypt -i`: for every key in the file."""
    keys = map(pyrage.x25519.Identity.from_str, site.files[paths.ETCD_BACKUP_KEY].decode().split())
    return opens(iso[path], pyrage.encrypt(b"snapshot", [key.to_public() for key in keys]))


def opens_part_of_the_bundle(iso: Iso, path: str, site: Site) -> bool:
    return any(opens(iso[path], encrypted) for encrypted in site.encrypted_files)


def has_the_key_of_new_secrets(iso: Iso, path: str, site: Site) -> bool:
    [resource] = yaml.safe_load(site.files[path])["resources"]
    return resource["providers"][0]["secretbox"]["keys"][0]["secret"].encode() in iso[path]


def has_a_bootstrap_token(iso: Iso, path: str, site: Site) -> bool:
    objects = yaml.safe_load(site.files["/etc/nodebake/objects/90-tokens.yaml"])["items"]
    return any(secret["stringData"]["token-secret"].encode() in iso[path] for secret in objects)


def is_a_current_machine(iso: Iso, path: str, site: Site) -> bool:
    """No rotation replaces this certificate's CA, so the content service has to refuse its name or its revision."""
    subject = {part.rfc4514_attribute_name: str(part.value) for part in pki.load_certificate(iso[path]).subject}
    (site.folder / "users").write_bytes(site.files[paths.CONTENT_USERS])
    membership = Membership(Mock(entries={}), NodeUsers(site.folder / "users"))
    return membership.has_machine(subject["CN"], "", int(subject.get("OU", 0)))


def is_a_known_host(iso: Iso, path: str, site: Site) -> bool:
    return iso[f"{path}.pub"].split()[1] in nodes.known_hosts(site.cluster, site.secrets)


ATTACKS: dict[str, Callable[[Iso, str, Site], bool]] = {
    **{
        f"{spec.path}.{'key' if spec.form == 'pair' else 'conf'}": partial(certificate_works, spec)
        for spec in PROFILES
        if spec.holder in ("control-plane", "etcd-member")
    },
    f"{PKI}/kubernetes-ca.key": partial(forged_certificate_works, "kubernetes"),
    f"{PKI}/kubelet-serving-ca.key": partial(forged_certificate_works, "kubelet-serving"),
    f"{PKI}/sa.key": forged_token_works,
    paths.ENCRYPTION_CONFIGURATION: has_the_key_of_new_secrets,
    paths.ETCD_BACKUP_KEY: opens_a_new_backup,
    paths.RETIRED_BACKUP_KEYS: opens_a_new_backup,
    paths.OBJECTS_KEY: opens_new_objects,
    paths.UPDATE_KEY: opens_part_of_the_bundle,
    paths.WORKERS_KEY: opens_part_of_the_bundle,
    paths.MACHINE_CERTIFICATE: is_a_current_machine,
    tokens.PATH: has_a_bootstrap_token,
    "/etc/nodebake/objects/90-tokens.yaml": has_a_bootstrap_token,
    nodes.HOST_KEY: is_a_known_host,
}


def working(iso: Iso, site: Site) -> set[str]:
    return {path for path, attack in ATTACKS.items() if attack(iso, path, site)}


def rekey(cluster: Cluster, folder: Path) -> None:
    """Replace the keys that the manual's command names."""
    [command] = [step.commands for step in runbook.steps(PAGE) if "rekey ca" in step.commands]
    kinds = command.split()[2:]
    assert set(kinds) <= set(KINDS)
    store.rekey(folder / "store", cluster, (), now=NOW, kinds=kinds)


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    for name in ("registry", "s3"):
        (tmp_path / name).write_text(f"{name}-long-enough-password\n")
    return samples.ha(
        bake_ssh_host_keys=True,
        registries=(Registry("registry.example", username="robot", password_file=tmp_path / "registry"),),
        backup_target=BackupTarget(url="https://s3.example.org/b", username="robot", password_file=tmp_path / "s3"),
    )


def test_each_secret_file_is_attacked_here_or_listed_for_the_operator(cluster: Cluster, tmp_path: Path) -> None:
    """Many settings have a private mode too. They are no generated secret if another secret store gives the same."""
    files = Site(cluster, tmp_path).node_files(cluster.node(LOST))
    (tmp_path / "other").mkdir()
    other = Site(cluster, tmp_path / "other").iso(LOST)
    generated = [file for file in files if file.data and file.data != other[file.path]]
    private = {file.path for file in generated if not file.mode & 0o004}
    private |= {file.path for file in files if re.search(rb"PRIVATE KEY|AGE-SECRET", file.data or b"")}
    locations = [location for kind in secret_placement.TABLE for location in kind.locations]
    possible = {location.path for location in locations if location.holder in ("control-plane", "etcd-member")}
    listed = re.findall(r"`(/[\w./-]+)`", runbook.section(PAGE))
    assert (private | possible) - WITHOUT_SECRET == {*ATTACKS, *listed}


@pytest.mark.parametrize("is_denied", [False, True], ids=["removed", "denied"])
def test_no_generated_secret_of_a_lost_iso_works_afterwards(cluster: Cluster, is_denied: bool, tmp_path: Path) -> None:
    first = Site(cluster, tmp_path)
    rekey(cluster, tmp_path)  # so that the ISO has retired keys too
    before = Site(cluster, tmp_path)
    iso = before.iso(LOST)
    assert working(iso, before) == ATTACKS.keys() - {paths.RETIRED_BACKUP_KEYS}
    assert paths.RETIRED_BACKUP_KEYS in working(iso, first)
    survivors = [node for node in cluster.nodes if node.name != LOST]
    reduced = replace(cluster, nodes=(*survivors, *([cluster.node(LOST)._replace(denied=True)] if is_denied else [])))

    rekey(reduced, tmp_path)

    after = Site(reduced, tmp_path)
    assert working(iso, after) == set()
    assert working(iso, Site(cluster, tmp_path)) == set(), "if the name returns"
    # A survivor's first ISO still catches up, and the survivor opens earlier bundles and backups.
    assert opens_part_of_the_bundle(first.files, paths.UPDATE_KEY, after)
    for earlier in (first, before):
        assert opens_part_of_the_bundle(after.files, paths.WORKERS_KEY, earlier)
        assert opens_a_new_backup(after.files, paths.RETIRED_BACKUP_KEYS, earlier)
        assert opens_new_objects(after.files, paths.OBJECTS_KEY, earlier)


@pytest.mark.parametrize("size", [1, 3])
def test_machines_that_stay_in_the_cluster_keep_no_secret_of_their_lost_isos(
    cluster: Cluster, size: int, tmp_path: Path
) -> None:
    """The ISOs of all control planes are lost. No old key may fit a new certificate either, which is public."""
    planes = cluster.control_planes[:size]
    names = [node.name for node in planes]
    cluster = replace(cluster, nodes=(*planes, *cluster.workers))
    Site(cluster, tmp_path)
    for _ in range(2):  # the second time, the lost ISOs have retired keys and a revision
        rekey(cluster, tmp_path)
        before = Site(cluster, tmp_path)
        isos = [before.iso(name) for name in names]
        assert all(working(iso, before) == ATTACKS.keys() - {paths.RETIRED_BACKUP_KEYS} for iso in isos)

        store.rekey(tmp_path / "store", cluster, names, now=NOW, isos=names)
        applied = Site(cluster, tmp_path).files
        rekey(cluster, tmp_path)

        after = Site(cluster, tmp_path)
        for name, iso in zip(names, isos, strict=True):
            assert working(iso, after) == set()
            assert not private_keys(iso) & private_keys(after.iso(name))
        for site in (before, after):  # for a rollback, and for control planes that have not got the update yet
            assert opens_part_of_the_bundle(applied, paths.UPDATE_KEY, site)
            assert is_a_current_machine(applied, paths.MACHINE_CERTIFICATE, site)


def test_a_load_balancer_keeps_its_name_but_no_key_of_its_lost_iso(tmp_path: Path) -> None:
    cluster = samples.balanced()
    name = next(node.name for node in cluster.nodes if node.role == "load-balancer")
    before = Site(cluster, tmp_path)
    iso = before.iso(name)

    store.rekey(tmp_path / "store", cluster, [name], now=NOW, isos=[name])

    after = Site(cluster, tmp_path)
    for path in (paths.MACHINE_CERTIFICATE, paths.UPDATE_KEY):
        assert ATTACKS[path](iso, path, before)
        assert not ATTACKS[path](iso, path, after)
        assert ATTACKS[path](after.iso(name), path, after)


def private_keys(iso: Iso) -> set[bytes]:
    contents = [embedded(data, "key") if b"client-key-data" in data else data for data in iso.values()]
    return set(re.findall(rb"BEGIN [A-Z ]*PRIVATE KEY-----([^-]+)", b"".join(contents)))
