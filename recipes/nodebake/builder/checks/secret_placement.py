"""Search the files that Nodebake writes into artifacts for secrets that must not be there.

One table (TABLE) says which machines may have a secret. Downloaded files are not searched: digests or signatures pin
them.

The path of a certificate's key comes from the profile table (credentials/profiles.py). This module repeats which keys
stay on the build host, so that a mistake in a recipe or in the profile table fails the build.
"""

import base64
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache

from nodebake.builder.artifacts import charts, node
from nodebake.builder.checks.secretscan import SecretIndex
from nodebake.builder.credentials import machine_certificates, pki, registry_login, tokens
from nodebake.builder.credentials.profiles import (
    AUTHORITIES,
    PKI,
    PROFILES,
    WORKERS,
    AuthoritySpec,
    CertificateSpec,
    Holder,
    holds,
)
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.files import File
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.protocol.administrators import ADMIN_USER
from nodebake.protocol.paths import (
    API_SNI,
    BACKUP_TARGET,
    ETCD_BACKUP_KEY,
    MACHINE_CERTIFICATE,
    OBJECTS_KEY,
    RETIRED_BACKUP_KEYS,
    UPDATE_KEY,
    WORKERS_KEY,
)

ROLES: tuple[Holder, ...] = ("control-plane", "etcd-member", "worker", "load-balancer")
_KUBELETS: tuple[Holder, ...] = ("control-plane", "worker")
# These rules hold whatever the profile table says: only these CAs sign in the datacenter, only these machines have
# private keys of its certificates other than that for metrics, and no machine has an administrator's key.
_SIGNING_AUTHORITIES = ("kubernetes", "kubelet-serving")
_HOLDERS_OF_KEYS: tuple[Holder, ...] = ("control-plane", "etcd-member")
_NAME_OF_SECRET = re.compile(r"\.(?:key|p12|pfx|jks|kubeconfig)$|_key$|/id_[a-z0-9]+$|admin\.conf$")
# Passwords of at least this many characters are also searched for without the user name. A shorter password may be an
# ordinary word.
_MIN_PASSWORD_LENGTH = 16


@dataclass(frozen=True, slots=True)
class SecretLocation:
    """A file that may contain a secret, on machines of one kind. Only its owner may read the file (mode 0600).

    Attributes:
        holder: The kind of machine.
        path: Absolute path of the file on the machine.
        owner: Name of the user who owns the file.
        of_all_machines: Whether the file may contain the secrets of all machines that may join.
    """

    holder: Holder
    path: str
    owner: str = "root"
    of_all_machines: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class Kind:
    """A kind of secret.

    Attributes:
        name: A noun for error messages and documents, such as "bootstrap token".
        locations: The files that may contain such a secret. Empty if the secret never leaves the build host.
        per_machine: Whether each machine has its own secret of this kind.
    """

    name: str
    locations: tuple[SecretLocation, ...] = ()
    per_machine: bool = False


@dataclass(frozen=True, slots=True)
class Secret:
    """One secret of the store.

    Attributes:
        kind: Its row in TABLE.
        machine: Name of the machine that the secret was generated for, or None if it belongs to no machine.
    """

    kind: Kind
    machine: str | None = None

    def __str__(self) -> str:
        return f"{self.kind.name} of {self.machine}" if self.machine else self.kind.name


def _kind_of_authority(spec: AuthoritySpec) -> Kind:
    key = spec.key if spec.name in _SIGNING_AUTHORITIES else None
    return Kind(f"{spec.name} CA key", (SecretLocation("control-plane", key),) if key else ())


def _kind_of_certificate(spec: CertificateSpec) -> Kind:
    path = f"{spec.path}.key" if spec.form == "pair" else f"{spec.path}.conf"
    is_admin = spec.organization == "system:masters" or spec.common_name.startswith(ADMIN_USER)
    is_for_metrics = (spec.holder, spec.authority, spec.client) == ("without-kubelet", "kubelet-serving", False)
    is_allowed = (spec.holder in _HOLDERS_OF_KEYS or is_for_metrics) and not is_admin
    return Kind(f"{spec.name} key", (SecretLocation(spec.holder, path),) if is_allowed else (), per_machine=True)


_AUTHORITY: dict[str, Kind] = {spec.name: _kind_of_authority(spec) for spec in AUTHORITIES}
_LEAF = {spec.name: _kind_of_certificate(spec) for spec in PROFILES}
_SERVICE_ACCOUNT = Kind("service account key", (SecretLocation("control-plane", f"{PKI}/sa.key"),))
_ENCRYPTION = Kind("encryption key for Secrets", (SecretLocation("control-plane", "/etc/kubernetes/encryption.yaml"),))
_BACKUP = Kind("key of backups", tuple(SecretLocation(holder, ETCD_BACKUP_KEY) for holder in _HOLDERS_OF_KEYS))
_RETIRED_BACKUP = Kind(
    "retired key of backups", tuple(SecretLocation(holder, RETIRED_BACKUP_KEYS) for holder in _HOLDERS_OF_KEYS)
)
_OBJECTS = Kind("key of saved objects", (SecretLocation("control-plane", OBJECTS_KEY),))
_UPDATE = Kind(
    "key of updates", tuple(SecretLocation(role, UPDATE_KEY) for role in ROLES if role != "worker"), per_machine=True
)
_MACHINE = Kind(
    "machine certificate key",
    tuple(SecretLocation(role, MACHINE_CERTIFICATE) for role in ROLES if role != "worker"),
    per_machine=True,
)
_THIN_WORKER = Kind("download key of thin media", (SecretLocation("worker", MACHINE_CERTIFICATE),), per_machine=True)
_MACHINE_CA = Kind("machine CA key")
_WORKERS = Kind("key of the workers' updates", (SecretLocation("control-plane", WORKERS_KEY),))
_TOKEN = Kind(
    "bootstrap token",
    (
        *(SecretLocation(holder, tokens.PATH) for holder in _KUBELETS),
        SecretLocation("control-plane", "/etc/nodebake/objects/90-tokens.yaml", "nodebake", of_all_machines=True),
    ),
    per_machine=True,
)
_OPERATOR_OBJECTS = SecretLocation("control-plane", "/etc/nodebake/objects/10-cluster.yaml", "nodebake")
_VALUES = SecretLocation("control-plane", charts.RELEASES, "nodebake")
_REGISTRY = Kind(
    "registry password",
    (*(SecretLocation(holder, "/var/lib/kubelet/config.json") for holder in _KUBELETS), _OPERATOR_OBJECTS, _VALUES),
)
_BACKUP_TARGET = Kind(
    "password of the backup target",
    (*(SecretLocation(holder, BACKUP_TARGET) for holder in _HOLDERS_OF_KEYS), _OPERATOR_OBJECTS, _VALUES),
)
# The operator's Ingresses may use the same wildcard certificate.
_SNI = Kind("key of publicCertificate", (SecretLocation("control-plane", f"{API_SNI}.key"), _OPERATOR_OBJECTS, _VALUES))
_SSH = Kind("baked SSH host key", tuple(SecretLocation(role, node.HOST_KEY) for role in ROLES), per_machine=True)
_OPERATOR_SECRETS = Kind("secrets in the operator's objects", (_OPERATOR_OBJECTS, _VALUES))
_MANIFESTS = Kind("signing key of artifacts")
_SERIALS = Kind("seed of serial numbers")
_RECOVERY = Kind("key that opens recovery keys")
_PASSPHRASE = Kind("ISO passphrase", per_machine=True)
_MASTERS = Kind("system:masters credential")

TABLE: tuple[Kind, ...] = (
    *_AUTHORITY.values(),
    _SERVICE_ACCOUNT,
    _ENCRYPTION,
    _BACKUP,
    _RETIRED_BACKUP,
    _OBJECTS,
    _UPDATE,
    _WORKERS,
    _MACHINE,
    _THIN_WORKER,
    _MACHINE_CA,
    *_LEAF.values(),
    _SNI,
    _TOKEN,
    _REGISTRY,
    _BACKUP_TARGET,
    _SSH,
    _OPERATOR_SECRETS,
    _MANIFESTS,
    _SERIALS,
    _RECOVERY,
    _PASSPHRASE,
    _MASTERS,
)
_LOCATIONS = tuple((kind, location) for kind in TABLE for location in kind.locations)
_PATHS = frozenset(location.path for _, location in _LOCATIONS)


class Audit:
    """A search of one cluster's artifacts for secrets that the table does not allow there.

    The search covers file names and contents. It finds the secrets of the cluster's store, and unknown data that looks
    like a secret. Each method raises BakeErrors with every violation.

    Attributes:
        kinds: The rows of TABLE for which this cluster has secrets. The operator's objects count as secret.
    """

    def __init__(self, cluster: Cluster, secrets: Secrets) -> None:
        index, kinds = _index_of_secrets(cluster, secrets)
        if cluster.extra_objects or cluster.helm_charts:
            kinds.add(_OPERATOR_SECRETS)
        self.kinds = [kind for kind in TABLE if kind in kinds]
        # Most node files are the same on thousands of machines.
        self._search = lru_cache(maxsize=128)(index.search)
        self._search_shared = cache(index.search_shared)
        self._joining = frozenset(node.name for node in cluster.kubelets if not node.denied)
        is_mounted = cluster.backup_target and cluster.backup_target.path  # rclone then needs no login
        self._paths = _PATHS - {BACKUP_TARGET} if is_mounted else _PATHS

    def payload(self, files: Iterable[File], name: str) -> None:
        """Check that a payload contains no secret at all.

        The contents of files from the download cache are not searched: digests or signatures pin these files.

        Args:
            files: All files of the payload.
            name: The payload's name in error messages.
        """
        _raise([error for file in files for error in self._violations(file, {}, None, is_shared=True)], name)

    def node_files(self, files: Iterable[File], machine: Node) -> None:
        """Check that a machine's node files contain only the secrets that the table allows on this machine."""
        allowed: dict[str, list[tuple[Kind, SecretLocation]]] = {}
        for kind, location in _LOCATIONS:
            if holds(machine, location.holder):
                allowed.setdefault(location.path, []).append((kind, location))
        _raise([error for file in files for error in self._violations(file, allowed, machine)], machine.name)

    def seed(self, documents: Mapping[str, bytes], machine: Node) -> None:
        """Check that the documents of a seed contain no secret. Every user on the machine can read cloud-init's copies.

        Args:
            documents: File name -> content, without the node tarball.
            machine: The machine that the seed is for.
        """
        # Every payload also contains the first-boot program, and is checked with it.
        files = [File(f"/{name}", data=data) for name, data in documents.items() if name != "first-boot"]
        _raise([error for file in files for error in self._violations(file, {}, None)], f"{machine.name}'s ISO")

    def _violations(
        self,
        file: File,
        allowed: Mapping[str, Sequence[tuple[Kind, SecretLocation]]],
        machine: Node | None,
        *,
        is_shared: bool = False,
    ) -> Iterator[tuple[str, str]]:
        """Yield (path, error message) for each rule that a file breaks."""
        locations = allowed.get(file.path, ())
        if not locations and (file.path in self._paths or _NAME_OF_SECRET.search(file.path)):
            yield file.path, "this path is for a secret that must not be here"
        for _, location in locations:
            if (file.mode, file.owner) != (0o600, location.owner):
                yield file.path, f"this file contains a secret: set its owner to {location.owner} and its mode to 0600"
        if not file.data:
            return
        findings = self._search_shared(file.data) if is_shared else self._search(file.data)
        forbidden = sorted(str(item) for item in findings.secrets if not self._is_allowed(item, locations, machine))
        if forbidden:
            more = f", and {len(forbidden) - 1} more secrets" if len(forbidden) > 1 else ""
            yield file.path, f"this file must not contain the {forbidden[0]}{more}"
        if _OPERATOR_SECRETS not in (kind for kind, _ in locations):
            for description in sorted(findings.unknown):
                yield file.path, f"this file must not contain {description}, which is not from the secret store"

    def _is_allowed(
        self, secret: Secret, locations: Sequence[tuple[Kind, SecretLocation]], machine: Node | None
    ) -> bool:
        return any(
            kind == secret.kind
            and (
                not kind.per_machine
                or (location.of_all_machines and secret.machine in self._joining)
                or (machine is not None and secret.machine == machine.name and not location.of_all_machines)
            )
            for kind, location in locations
        )


def _index_of_secrets(cluster: Cluster, secrets: Secrets) -> tuple[SecretIndex[Secret], set[Kind]]:
    """Return an index of all secrets of a cluster, and their kinds."""
    numbers = {key: Secret(_ENCRYPTION) for key in secrets.encryption_keys.values()}
    numbers[secrets.serial_seed] = Secret(_SERIALS)
    keys = {
        secrets.signing.private_pem: Secret(_MANIFESTS),
        secrets.service_account.private_pem: Secret(_SERVICE_ACCOUNT),
        **{pair.key_pem: Secret(_AUTHORITY[name]) for name, pair in secrets.authorities.items()},
        **{
            key: Secret(_LEAF[profile], None if machine.startswith("_") else machine)
            for (machine, profile), key in secrets.leaf_keys.items()
        },
    }
    keys[machine_certificates.authority(secrets.serial_seed).key_pem] = Secret(_MACHINE_CA)
    for holder in cluster.nodes:
        if machine_certificates.is_holder(cluster, holder):
            kind = _THIN_WORKER if holder.role == "worker" else _MACHINE
            numbers[machine_certificates.private_number(holder, secrets)] = Secret(kind, holder.name)
    if secrets.sni_key:
        keys[secrets.sni_key] = Secret(_SNI)
    texts = dict.fromkeys(secrets.backup_key.split(), Secret(_BACKUP))
    texts |= dict.fromkeys(secrets.retired_backup_keys.split(), Secret(_RETIRED_BACKUP))
    texts |= dict.fromkeys(secrets.objects_keys.split(), Secret(_OBJECTS))
    texts |= dict.fromkeys(secrets.recovery_identity.split(), Secret(_RECOVERY))
    texts |= {passphrase: Secret(_PASSPHRASE, machine) for machine, passphrase in secrets.iso_passphrases.items()}
    for owner, identities in secrets.update_keys.items():
        texts |= dict.fromkeys(identities.split(), Secret(_WORKERS) if owner == WORKERS else Secret(_UPDATE, owner))
    for user, password in filter(None, map(registry_login.credentials, cluster.registries)):
        texts[f"{user}:{password}".encode()] = Secret(_REGISTRY)
        if len(password) >= _MIN_PASSWORD_LENGTH:
            texts[password.encode()] = Secret(_REGISTRY)
    if cluster.backup_target and (login := registry_login.credentials(cluster.backup_target)):
        text = login[1] if len(login[1]) >= _MIN_PASSWORD_LENGTH else f"secret_access_key = {login[1]}"
        texts[text.encode()] = Secret(_BACKUP_TARGET)
    numbers |= {pki.private_number(pem): secret for pem, secret in keys.items()}
    words = {token.secret.encode(): Secret(_TOKEN, machine) for machine, token in secrets.tokens.items()}
    blobs = {_decoded_key(key.private): Secret(_SSH, machine) for machine, key in secrets.ssh_host_keys.items()}
    kinds = {secret.kind for values in (texts, numbers, words, blobs) for secret in values.values()}
    return SecretIndex(texts=texts, numbers=numbers, words=words, blobs=blobs), kinds


def _decoded_key(pem: bytes) -> bytes:
    return base64.b64decode(b"".join(pem.splitlines()[1:-1]))


def _raise(violations: Sequence[tuple[str, str]], name: str) -> None:
    if violations:
        remedy = 'remove the secret from the overlay or recipe; see "Secret placement" in .github/INTERNALS.md'
        raise BakeErrors([BakeError(problem, where=f"{name}:{path}", remedy=remedy) for path, problem in violations])
