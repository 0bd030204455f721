"""Issue the certificates of each node and administrator, with the secret store's keys. The result is deterministic.

The profile table, PROFILES, is in builder/credentials/profiles.py, because the store generates keys from it.
"""

from contextlib import suppress
from dataclasses import replace

from cryptography.x509.verification import VerificationError

from nodebake.builder.credentials import endorsements, pki, rotation
from nodebake.builder.credentials.kubeconfig import Credential, kubeconfig
from nodebake.builder.credentials.profiles import (
    AUTHORITIES,
    BACKDATED,
    PKI,
    PROFILES,
    WORKERS,
    CertificateSpec,
    admin_owner,
    holds,
    leaf_end,
    profiles_of,
)
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster, Node, PublicCertificate
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.updates.rotation import SERVICE_ACCOUNT

_OWN_API_SERVER = "https://127.0.0.1:6443"
_ADMIN = next(spec for spec in PROFILES if spec.holder == "build-host")


def for_node(cluster: Cluster, node: Node, secrets: Secrets) -> list[File]:
    """Return a node's CA certificates, leaf certificates and private keys, sorted by path.

    Workers have no leaf certificates. Only root can read a private key (mode 0600), and passes it to the daemons that
    need it.
    """
    files: list[File] = []
    for authority in AUTHORITIES:
        pair = secrets.authorities[authority.name]
        for path, holders in authority.certificates:
            if any(holds(node, holder) for holder in holders):
                files.append(_file(path, secrets.trusted[authority.name]))
        if authority.key is not None and node.role == "control-plane":
            files.append(_file(authority.key, pair.key_pem, secret=True))
            # kube-controller-manager refuses to sign with a file that has two certificates.
            files.append(_file(f"{PKI}/{authority.name}-signer.crt", pair.cert_pem))
        if node.role == "control-plane" and (endorsement := endorsements.find(cluster, pair)):
            first_to_expire = min(endorsement, key=lambda pem: pki.load_certificate(pem).not_valid_after_utc)
            files.append(_file(f"{paths.ENDORSEMENT}-{authority.name}.pem", first_to_expire))
    for spec in profiles_of(cluster, node):
        key = secrets.leaf_keys[node.name, spec.name]
        certificate = _issue(cluster, node.name, spec, secrets, spec.sans.names(cluster, node) if spec.sans else ())
        # The endorsement of kubelet-serving names every node, and can exceed the size limit of a TLS handshake.
        sends_chain = spec.server and spec.authority != "kubelet-serving"
        if sends_chain and (endorsement := endorsements.find(cluster, secrets.authorities[spec.authority])):
            # A malformed chain would also stop the cluster's own clients. checks/endorsements.py warns instead.
            with suppress(VerificationError):
                endorsements.verify(certificate, endorsement)
                certificate += b"".join(endorsement[:-1])
        if spec.name == "kube-apiserver":  # after the endorsement, because OpenSSL follows only the first issuer
            certificate += secrets.chain
        if spec.form == "pair":
            files.append(_file(f"{spec.path}.crt", certificate))
            files.append(_file(f"{spec.path}.key", key, secret=True))
        else:
            config = kubeconfig(
                {cluster.name: _OWN_API_SERVER},
                authority=secrets.trusted["kubernetes"],
                credential=Credential(spec.common_name, certificate, key),
            )
            files.append(_file(f"{spec.path}.conf", config, secret=True))
    if node.role == "control-plane":
        files += [
            _file(f"{PKI}/sa.pub", secrets.trusted[SERVICE_ACCOUNT]),
            _file(f"{PKI}/sa.key", secrets.service_account.private_pem, secret=True),
            _file(paths.WORKERS_KEY, secrets.update_keys[WORKERS], secret=True),
            _file(paths.OBJECTS_KEY, secrets.objects_keys, secret=True),
        ]
        if cluster.public_certificate:
            files += _public_files(cluster.public_certificate, secrets)
    if node.role == "etcd" and cluster.monitoring_namespace:
        files.append(_file(paths.METRICS_API_CA, secrets.trusted["kubernetes"]))
    if node.role != "worker":
        files.append(_file(paths.UPDATE_KEY, secrets.update_keys[node.name], secret=True))
    if node.role in ("control-plane", "etcd"):
        files.append(_file(paths.ETCD_BACKUP_KEY, secrets.backup_key, secret=True))
        if secrets.retired_backup_keys:  # in their own file, because age encrypts for every key in a file
            files.append(_file(paths.RETIRED_BACKUP_KEYS, secrets.retired_backup_keys, secret=True))
    return sorted(files, key=lambda file: file.path)


def _public_files(public: PublicCertificate, secrets: Secrets) -> list[File]:
    leaf, *issuers = public.chain
    return [
        _file(f"{paths.API_SNI}.crt", b"".join([leaf, *issuers[:-1]])),
        _file(f"{paths.API_SNI}.key", secrets.sni_key, secret=True),
        # Nothing trusts these files. Status and alerts watch only the first certificate of each file.
        *(_file(f"{paths.API_SNI}-issuer-{number}.crt", pem) for number, pem in enumerate(issuers, 1)),
    ]


def admin_conf(cluster: Cluster, secrets: Secrets, name: str) -> bytes:
    """Return an administrator's kubeconfig: first the shared endpoint, if there is one, then each control plane."""
    return _admin_conf(cluster, secrets, name, authorities=secrets.trusted["kubernetes"], chain=b"")


def rotation_conf(cluster: Cluster, secrets: Secrets, name: str) -> bytes:
    """Return a variant of admin_conf() that works in every round of every CA rotation so far.

    The cluster revokes an administrator's old key when a plan is confirmed, while all API servers still have the old
    CA. The variant therefore trusts all earlier CAs, and presents the chain that leads to them. It is a separate file,
    because the everyday kubeconfig must not trust a CA that may have been replaced after a theft.
    """
    authorities = dict.fromkeys(keys.authorities["kubernetes"].cert_pem for keys in rotation.rounds(secrets))
    return _admin_conf(cluster, secrets, name, authorities=b"".join(authorities), chain=secrets.chain)


def _admin_conf(cluster: Cluster, secrets: Secrets, name: str, *, authorities: bytes, chain: bytes) -> bytes:
    owner = admin_owner(name)
    servers: dict[str, str] = {}
    public = cluster.public_certificate
    if endpoint := cluster.control_plane_endpoint:
        servers[cluster.name] = f"https://{endpoint}"
    elif cluster.vip is not None:
        servers[cluster.name] = f"https://{cluster.vip}:6443"
    for node in cluster.control_planes:
        address = node.site_address.ip if node.site_address else node.address
        servers[f"{cluster.name}-{node.name}"] = f"https://{address}:6443"
    movable = set(servers)
    # A load balancer may choose its backend by the endpoint's name. But for a public name, administrators ask for the
    # cluster's own certificate, so that they do not depend on the operator's CA.
    if endpoint and not (public and endpoint.host in public.names):
        movable.remove(cluster.name)
    return kubeconfig(
        servers,
        authority=authorities,
        credential=Credential(
            f"{cluster.name}-{name}",
            _issue(cluster, owner, replace(_ADMIN, common_name=secrets.admin_user(name)), secrets) + chain,
            secrets.leaf_keys[owner, _ADMIN.name],
        ),
        movable=movable,
    )


def _issue(cluster: Cluster, owner: str, spec: CertificateSpec, secrets: Secrets, sans: tuple[str, ...] = ()) -> bytes:
    return pki.leaf(
        pki.Subject(spec.common_name, spec.organization, spec.server, spec.client, sans),
        secrets.leaf_keys[owner, spec.name],
        secrets.authorities[spec.authority],
        start=secrets.life(owner).generated - BACKDATED,
        end=leaf_end(cluster, owner, spec, secrets.issued(owner)),
        serial_seed=secrets.serial_seed,
    )


def _file(path: str, data: bytes, *, secret: bool = False) -> File:
    return File(path, data=data, mode=0o600 if secret else 0o644)
