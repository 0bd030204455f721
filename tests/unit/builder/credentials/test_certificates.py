"""Certificates, checked by openssl and with real TLS handshakes between every client and server."""

import base64
import itertools
import os
import subprocess
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address
from pathlib import Path

import pytest
import yaml
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from nodebake.builder.credentials import certificates, pki, profiles, store
from nodebake.builder.credentials.profiles import AUTHORITIES, PROFILES, admin_owner
from nodebake.builder.credentials.store import Secrets
from nodebake.builder.model.cluster import Cluster, Endpoint, KeyType, Node
from nodebake.builder.model.files import File
from nodebake.builder.model.lifetimes import Lifetimes
from tests.support import samples
from tests.support.manual import tables
from tests.support.security.certificates import Pair, Refused, data, embedded, handshake

NOW = datetime.now(UTC)  # handshakes use the computer's clock
PLANE = samples.ha().control_planes[0]


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("build-host") / "ha.yaml.secrets"


@pytest.fixture(scope="module")
def secrets(directory: Path) -> Secrets:
    return store.open(directory, samples.ha(), now=NOW)


def by_path(cluster: Cluster, node: Node, secrets: Secrets) -> dict[str, File]:
    files = certificates.for_node(cluster, node, secrets)
    result = {file.path: file for file in files}
    assert len(result) == len(files)
    return result


def pairs(cluster: Cluster, node: Node, secrets: Secrets) -> dict[str, tuple[bytes, bytes]]:
    """Return certificate and key by profile: those of the machine, and of admin.conf."""
    files = by_path(cluster, node, secrets)
    result = {}
    for spec in PROFILES:
        if spec.only_with_monitoring:
            continue
        if spec.form == "pair":
            result[spec.name] = data(files[f"{spec.path}.crt"]), data(files[f"{spec.path}.key"])
        else:
            config = (
                certificates.admin_conf(cluster, secrets, "admin")
                if spec.name == "admin"
                else data(files[f"{spec.path}.conf"])
            )
            result[spec.name] = embedded(config, "certificate"), embedded(config, "key")
    return result


def openssl(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["openssl", *map(str, arguments)], capture_output=True, text=True)


# --- files on the machines


def test_a_control_plane_has_only_the_keys_that_its_daemons_read(secrets: Secrets) -> None:
    files = by_path(samples.ha(), PLANE, secrets)
    private = {path for path, file in files.items() if b"PRIVATE" in data(file) or b"AGE-SECRET" in data(file)}
    assert private == {
        "/etc/etcd/pki/backup.key",
        "/etc/nodebake/update.key",
        "/etc/nodebake/workers.key",
        "/etc/nodebake/saved-objects.key",
        "/etc/kubernetes/pki/content.key",
        "/etc/kubernetes/pki/content-api-client.key",
        "/etc/kubernetes/pki/kubernetes-ca.key",
        "/etc/kubernetes/pki/kubelet-serving-ca.key",
        "/etc/kubernetes/pki/sa.key",
        "/etc/kubernetes/pki/kube-apiserver.key",
        "/etc/kubernetes/pki/kube-apiserver-kubelet-client.key",
        "/etc/kubernetes/pki/kube-apiserver-etcd-client.key",
        "/etc/kubernetes/pki/front-proxy-client.key",
        "/etc/kubernetes/metrics-server/server.key",
        "/etc/etcd/pki/server.key",
        "/etc/etcd/pki/peer.key",
        "/etc/etcd/pki/client.key",
    }
    configs = {path for path in files if path.endswith(".conf")}
    assert configs == {"/etc/kubernetes/controller-manager.conf", "/etc/kubernetes/scheduler.conf"}
    assert {(files[path].owner, files[path].mode) for path in private | configs} == {("root", 0o600)}
    public = {path: file for path, file in files.items() if path not in private and path not in configs}
    assert all((file.owner, file.mode) == ("root", 0o644) for file in public.values())
    assert all(path.endswith((".crt", ".pub")) for path in public)
    assert list(files) == sorted(files)


def test_the_keys_of_the_etcd_and_front_proxy_cas_stay_on_the_build_host(secrets: Secrets) -> None:
    everything = [
        data(file) for node in samples.ha().nodes for file in certificates.for_node(samples.ha(), node, secrets)
    ]
    for name in ("etcd", "front-proxy"):
        assert secrets.authorities[name].cert_pem in everything
        assert secrets.authorities[name].key_pem not in everything


def test_workers_and_load_balancers_have_no_certificate(tmp_path: Path) -> None:
    cluster = samples.balanced()
    secrets = store.open(tmp_path / "s", cluster, now=NOW)
    for node in (*cluster.workers, *cluster.with_role("load-balancer")):
        files = by_path(cluster, node, secrets)
        keys = [] if node.role == "worker" else ["/etc/nodebake/update.key"]
        assert list(files) == ["/etc/kubernetes/pki/kubernetes-ca.crt", "/etc/nodebake/content-ca.crt", *keys]
        assert data(files["/etc/kubernetes/pki/kubernetes-ca.crt"]) == secrets.authorities["kubernetes"].cert_pem
        assert not [owner for owner, _ in secrets.leaf_keys if owner == node.name]


def test_external_etcd_machines_have_three_certificates(tmp_path: Path) -> None:
    cluster = samples.external_etcd()
    secrets = store.open(tmp_path / "s", cluster, now=NOW)
    member = by_path(cluster, cluster.etcd_members[0], secrets)
    pki_files = [f"/etc/etcd/pki/{name}.{half}" for name in ("client", "peer", "server") for half in ("crt", "key")]
    pki_files += [f"/etc/etcd/pki/{name}" for name in ("etcd-ca.crt", "kubelet-serving-ca.crt", "backup.key")]
    assert list(member) == [*sorted(pki_files), "/etc/nodebake/content-ca.crt", "/etc/nodebake/update.key"]
    plane = by_path(cluster, cluster.control_planes[0], secrets)
    assert [path for path in plane if path.startswith("/etc/etcd")] == ["/etc/etcd/pki/backup.key"]
    assert "/etc/kubernetes/pki/etcd-ca.crt" in plane


# --- checked by openssl


@pytest.mark.slow
@pytest.mark.parametrize("key_type", ["ecdsa-p256", "ecdsa-p384", "rsa-2048"])
def test_openssl_accepts_each_certificate_only_for_its_purpose(key_type: KeyType, tmp_path: Path) -> None:
    cluster = samples.single()
    cluster = replace(cluster, key_type=key_type)
    secrets = store.open(tmp_path / "s", cluster, now=NOW)
    cas = {}
    for authority in AUTHORITIES:
        cas[authority.name] = tmp_path / f"{authority.name}.crt"
        cas[authority.name].write_bytes(secrets.authorities[authority.name].cert_pem)
    for name, (certificate, key) in pairs(cluster, cluster.nodes[0], secrets).items():
        spec = next(spec for spec in PROFILES if spec.name == name)
        crt = tmp_path / "leaf.crt"
        key_file = tmp_path / "leaf.key"
        crt.write_bytes(certificate)
        key_file.write_bytes(key)
        for ca, path in cas.items():
            for purpose, expected in (("sslserver", spec.server), ("sslclient", spec.client)):
                result = openssl("verify", "-x509_strict", "-purpose", purpose, "-CAfile", path, crt)
                assert (result.returncode == 0) == (expected and ca == spec.authority), (
                    name,
                    ca,
                    purpose,
                    result.stderr,
                )
        assert (
            openssl("x509", "-in", crt, "-noout", "-pubkey").stdout
            == openssl("pkey", "-in", key_file, "-pubout").stdout
        )
    for path in cas.values():
        assert openssl("verify", "-x509_strict", "-CAfile", path, path).returncode == 0


def test_subjects_issuers_and_alternative_names(secrets: Secrets, tmp_path: Path) -> None:
    cluster = samples.ha(
        cert_sans=("api.example.org", "10.1.2.3"),
        control_plane_endpoint=Endpoint("k8s.example.org", 443),
        vip=IPv4Address("192.168.10.9"),
        dns_domain="bake.test",
    )
    subjects = {}
    for name, (certificate, _) in pairs(cluster, PLANE, secrets).items():
        (tmp_path / f"{name}.crt").write_bytes(certificate)
        printed = openssl(
            "x509", "-in", tmp_path / f"{name}.crt", "-noout", "-nameopt", "RFC2253", "-subject", "-issuer"
        )
        subjects[name] = printed.stdout.split("\n")[:2]
    assert subjects == {
        "content": ["subject=CN=nodebake-content", "issuer=CN=front-proxy-ca,O=ha"],
        "content-api-client": ["subject=CN=nodebake:content", "issuer=CN=kubernetes-ca,O=ha"],
        "kube-apiserver": ["subject=CN=kube-apiserver", "issuer=CN=kubernetes-ca,O=ha"],
        "kube-apiserver-kubelet-client": [
            "subject=CN=kube-apiserver-kubelet-client",
            "issuer=CN=kubernetes-ca,O=ha",
        ],
        "kube-apiserver-etcd-client": ["subject=CN=kube-apiserver-etcd-client", "issuer=CN=etcd-ca,O=ha"],
        "front-proxy-client": ["subject=CN=front-proxy-client", "issuer=CN=front-proxy-ca,O=ha"],
        "metrics-server": ["subject=CN=metrics-server", "issuer=CN=front-proxy-ca,O=ha"],
        "kube-controller-manager": ["subject=CN=system:kube-controller-manager", "issuer=CN=kubernetes-ca,O=ha"],
        "kube-scheduler": ["subject=CN=system:kube-scheduler", "issuer=CN=kubernetes-ca,O=ha"],
        "etcd-server": ["subject=CN=etcd-server", "issuer=CN=etcd-ca,O=ha"],
        "etcd-peer": ["subject=CN=etcd-peer", "issuer=CN=etcd-ca,O=ha"],
        "etcd-client": ["subject=CN=etcd-client", "issuer=CN=etcd-ca,O=ha"],
        "admin": [f"subject=CN={secrets.admin_user('admin')}", "issuer=CN=kubernetes-ca,O=ha"],
    }

    def alternatives(name: str) -> set[str]:
        printed = openssl("x509", "-in", tmp_path / f"{name}.crt", "-noout", "-ext", "subjectAltName").stdout
        return {part.strip() for line in printed.splitlines()[1:] for part in line.split(",")}

    assert alternatives("kube-apiserver") == {
        "DNS:kubernetes",
        "DNS:kubernetes.default",
        "DNS:kubernetes.default.svc",
        "DNS:kubernetes.default.svc.bake.test",
        "DNS:control-1",
        "DNS:localhost",
        "DNS:k8s.example.org",
        "DNS:api.example.org",
        "IP Address:127.0.0.1",
        "IP Address:192.168.10.11",
        "IP Address:10.96.0.1",
        "IP Address:192.168.10.9",
        "IP Address:10.1.2.3",
    }
    etcd = {"DNS:control-1", "DNS:localhost", "IP Address:127.0.0.1", "IP Address:192.168.10.11"}
    assert alternatives("etcd-server") == alternatives("etcd-peer") == etcd
    assert alternatives("etcd-client") == set()


@pytest.mark.parametrize(
    ("key_type", "enciphers"),
    [("ecdsa-p256", False), ("ecdsa-p384", False), pytest.param("rsa-2048", True, marks=pytest.mark.slow)],
)
def test_extensions(key_type: KeyType, enciphers: bool, tmp_path: Path) -> None:
    cluster = replace(samples.single(), key_type=key_type)
    secrets = store.open(tmp_path / "s", cluster, now=NOW)
    for name, (pem, _) in pairs(cluster, cluster.nodes[0], secrets).items():
        spec = next(spec for spec in PROFILES if spec.name == name)
        leaf = x509.load_pem_x509_certificate(pem).extensions
        usage = leaf.get_extension_for_class(x509.KeyUsage)
        assert usage.critical
        assert usage.value.digital_signature
        assert usage.value.key_encipherment == enciphers
        constraints = leaf.get_extension_for_class(x509.BasicConstraints)
        assert constraints.critical
        assert not constraints.value.ca
        assert {*leaf.get_extension_for_class(x509.ExtendedKeyUsage).value} == {
            purpose
            for purpose, expected in (
                (ExtendedKeyUsageOID.SERVER_AUTH, spec.server),
                (ExtendedKeyUsageOID.CLIENT_AUTH, spec.client),
            )
            if expected
        }
    for pair in secrets.authorities.values():
        authority = x509.load_pem_x509_certificate(pair.cert_pem).extensions
        constraints = authority.get_extension_for_class(x509.BasicConstraints)
        assert constraints.critical
        assert (constraints.value.ca, constraints.value.path_length) == (
            True,
            None if pair is secrets.authorities["kubernetes"] else 0,
        )
        usage = authority.get_extension_for_class(x509.KeyUsage)
        assert usage.critical
        assert usage.value.key_cert_sign
        assert not usage.value.digital_signature


# --- TLS handshakes


@pytest.fixture(scope="module")
def pairs_by_profile(secrets: Secrets) -> dict[str, Pair]:
    """Return all certificates of a control plane, and both that the cluster signs for a worker's kubelet."""
    result = pairs(samples.ha(), PLANE, secrets)
    for name, authority, server in (("kubelet", "kubelet-serving", True), ("kubelet-client", "kubernetes", False)):
        key = pki.new_key("ecdsa-p256")
        subject = pki.Subject(
            "system:node:worker-1",
            "system:nodes",
            server=server,
            client=not server,
            sans=("worker-1", "192.168.10.21") if server else (),
        )
        certificate = pki.leaf(
            subject,
            key,
            secrets.authorities[authority],
            start=NOW - timedelta(hours=1),
            end=NOW + timedelta(days=365),
            serial_seed=secrets.serial_seed,
        )
        result[name] = certificate, key
    return result


# Server's profile -> (name that clients connect to, CA of the server, CA of its clients, profiles of its clients).
LISTENERS = {
    "kube-apiserver": (
        "127.0.0.1",
        "kubernetes",
        "kubernetes",
        {
            "kube-apiserver-kubelet-client",
            "kube-controller-manager",
            "kube-scheduler",
            "admin",
            "kubelet-client",
            "content-api-client",
        },
    ),
    "etcd-server": (
        "192.168.10.11",
        "etcd",
        "etcd",
        {"kube-apiserver-etcd-client", "etcd-client", "etcd-server", "etcd-peer"},
    ),
    "etcd-peer": (
        "control-1",
        "etcd",
        "etcd",
        # etcd itself also requires the CN etcd-peer. TLS alone checks only the CA and the key usage.
        {"etcd-peer", "etcd-server", "etcd-client", "kube-apiserver-etcd-client"},
    ),
    "kubelet": (
        "192.168.10.21",
        "kubelet-serving",
        "kubernetes",
        {
            "kube-apiserver-kubelet-client",
            "kube-controller-manager",
            "kube-scheduler",
            "admin",
            "kubelet-client",
            "content-api-client",
        },
    ),
}


@pytest.mark.parametrize("listener", LISTENERS)
def test_a_server_accepts_only_its_clients(
    listener: str, pairs_by_profile: dict[str, Pair], secrets: Secrets, tmp_path: Path
) -> None:
    name, server_ca, client_ca, clients = LISTENERS[listener]
    accepted = set()
    for client, pair in pairs_by_profile.items():
        try:
            handshake(
                pairs_by_profile[listener],
                pair,
                server_ca=secrets.authorities[server_ca].cert_pem,
                client_ca=secrets.authorities[client_ca].cert_pem,
                name=name,
                tmp_path=tmp_path,
            )
            accepted.add(client)
        except Refused:
            pass
    assert accepted == clients


@pytest.mark.parametrize("listener", LISTENERS)
def test_a_client_refuses_every_other_server(
    listener: str, pairs_by_profile: dict[str, Pair], secrets: Secrets, tmp_path: Path
) -> None:
    name, server_ca, client_ca, clients = LISTENERS[listener]
    client = pairs_by_profile[min(clients)]
    accepted = set()
    for server, pair in pairs_by_profile.items():
        try:
            handshake(
                pair,
                client,
                server_ca=secrets.authorities[server_ca].cert_pem,
                client_ca=secrets.authorities[client_ca].cert_pem,
                name=name,
                tmp_path=tmp_path,
            )
            accepted.add(server)
        except Refused:
            pass
    assert accepted == ({"etcd-server", "etcd-peer"} if listener.startswith("etcd") else {listener})


@pytest.mark.parametrize("listener", LISTENERS)
def test_no_certificate_and_another_machines_name_are_refused(
    listener: str, pairs_by_profile: dict[str, Pair], secrets: Secrets, tmp_path: Path
) -> None:
    name, server_ca, client_ca, clients = LISTENERS[listener]
    cas = {
        "server_ca": secrets.authorities[server_ca].cert_pem,
        "client_ca": secrets.authorities[client_ca].cert_pem,
    }
    client = pairs_by_profile[min(clients)]
    handshake(pairs_by_profile[listener], client, name=name, tmp_path=tmp_path, **cas)
    with pytest.raises(Refused):
        handshake(pairs_by_profile[listener], None, name=name, tmp_path=tmp_path, **cas)
    for other in ("control-2", "192.168.10.12"):
        with pytest.raises(Refused):
            handshake(pairs_by_profile[listener], client, name=other, tmp_path=tmp_path, **cas)


def test_only_the_front_proxy_ca_signs_the_front_proxy_client(
    pairs_by_profile: dict[str, Pair], secrets: Secrets, tmp_path: Path
) -> None:
    """An aggregated API server trusts user names in the headers of every client that this CA signed.

    Here, the API server's own certificate is used in place of that of an aggregated API server.
    """
    accepted = set()
    for client, pair in pairs_by_profile.items():
        try:
            handshake(
                pairs_by_profile["kube-apiserver"],
                pair,
                server_ca=secrets.authorities["kubernetes"].cert_pem,
                client_ca=secrets.authorities["front-proxy"].cert_pem,
                name="127.0.0.1",
                tmp_path=tmp_path,
            )
            accepted.add(client)
        except Refused:
            pass
    assert accepted == {"front-proxy-client", "content"}  # --requestheader-allowed-names admits only the first


def test_clusters_with_the_same_name_do_not_trust_each_other(
    secrets: Secrets, pairs_by_profile: dict[str, Pair], tmp_path: Path
) -> None:
    other = store.open(tmp_path / "other", samples.ha(), now=NOW)
    theirs = pairs(samples.ha(), PLANE, other)
    ca = secrets.authorities["kubernetes"].cert_pem
    with pytest.raises(Refused):
        handshake(
            pairs_by_profile["kube-apiserver"],
            theirs["admin"],
            server_ca=ca,
            client_ca=ca,
            name="127.0.0.1",
            tmp_path=tmp_path,
        )
    with pytest.raises(Refused):
        handshake(
            theirs["kube-apiserver"],
            pairs_by_profile["admin"],
            server_ca=ca,
            client_ca=ca,
            name="127.0.0.1",
            tmp_path=tmp_path,
        )


# --- reproducible certificates


@pytest.mark.parametrize("key_type", ["ecdsa-p256", "ecdsa-p384", pytest.param("rsa-2048", marks=pytest.mark.slow)])
def test_certificates_are_reproducible(key_type: KeyType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = replace(samples.single(), key_type=key_type)
    node = cluster.nodes[0]
    secrets = store.open(tmp_path / "s", cluster, now=NOW)
    first = certificates.for_node(cluster, node, secrets), certificates.admin_conf(cluster, secrets, "admin")
    monkeypatch.setenv("TZ", "America/St_Johns")
    time.tzset()
    old = os.umask(0o027)
    try:
        (tmp_path / "s").rename(tmp_path / "elsewhere")
        reopened = store.open(tmp_path / "elsewhere", cluster, now=NOW + timedelta(days=9))
        assert (
            certificates.for_node(cluster, node, reopened),
            certificates.admin_conf(cluster, reopened, "admin"),
        ) == first
    finally:
        os.umask(old)
        monkeypatch.undo()
        time.tzset()


def test_different_certificates_have_different_serial_numbers(secrets: Secrets) -> None:
    def serials(cluster: Cluster) -> dict[str, int]:
        return {
            name: x509.load_pem_x509_certificate(pem).serial_number
            for name, (pem, _) in pairs(cluster, PLANE, secrets).items()
        }

    first = serials(samples.ha())
    assert len(set(first.values())) == len(first)
    assert all(serial.bit_length() == 159 for serial in first.values())
    renamed = serials(samples.ha(cert_sans=("api.example.org",)))
    assert {name for name in first if renamed[name] != first[name]} == {"kube-apiserver"}
    shorter = serials(samples.ha(validity=Lifetimes(leaf=timedelta(days=30))))
    assert not set(shorter.values()) & set(first.values())


def test_adding_a_worker_changes_no_certificate(directory: Path, secrets: Secrets) -> None:
    cluster = samples.ha()
    larger = replace(cluster, nodes=(*cluster.nodes, samples.node("worker-4", "worker", 24)))
    for node in cluster.nodes:
        before = certificates.for_node(cluster, node, secrets)
        assert certificates.for_node(larger, node, store.open(directory, larger, now=NOW)) == before


# --- lifetimes


def expiries(cluster: Cluster, node: Node | None, secrets: Secrets) -> list[tuple[str, datetime]]:
    return profiles.expiries(cluster, node, issued=secrets.generated, authorities_end=secrets.authorities_end)


def test_validity(secrets: Secrets) -> None:
    for name, (pem, _) in pairs(samples.ha(), PLANE, secrets).items():
        leaf = x509.load_pem_x509_certificate(pem)
        assert leaf.not_valid_before_utc == secrets.generated - timedelta(hours=1), name
        assert (
            timedelta(0) <= secrets.generated + timedelta(days=1096) - leaf.not_valid_after_utc < timedelta(days=1)
        ), name
    for pair in secrets.authorities.values():
        authority = x509.load_pem_x509_certificate(pair.cert_pem)
        assert authority.not_valid_before_utc == secrets.generated - timedelta(hours=1)
        assert authority.not_valid_after_utc == secrets.generated + timedelta(days=3652)


def test_certificates_of_different_machines_expire_on_different_days(secrets: Secrets) -> None:
    """So the first certificate that was not renewed in time stops one machine, and not the cluster."""
    cluster = samples.ha()
    ends = [
        {
            x509.load_pem_x509_certificate(pem).not_valid_after_utc
            for name, (pem, _) in pairs(cluster, node, secrets).items()
            if name != "admin"
        }
        for node in cluster.control_planes
    ]
    assert [len(times) for times in ends] == [12, 12, 12], "each certificate of a machine has its own end"
    for earlier, later in itertools.pairwise(sorted(ends, key=min)):
        assert min(later) - max(earlier) > timedelta(weeks=2)
    assert max(map(max, ends)) <= secrets.generated + cluster.validity.leaf


def test_no_certificate_outlives_its_ca(secrets: Secrets) -> None:
    cluster = samples.ha(validity=Lifetimes(leaf=timedelta(days=9999)))
    end = secrets.generated + timedelta(days=3652)
    for pem, _ in pairs(cluster, PLANE, secrets).values():
        assert x509.load_pem_x509_certificate(pem).not_valid_after_utc == end
    assert {time for _, time in expiries(cluster, PLANE, secrets)} == {end}


def test_expiries_match_the_certificates(secrets: Secrets) -> None:
    cluster = samples.ha()
    listed = dict(expiries(cluster, PLANE, secrets)) | dict(expiries(cluster, None, secrets))
    issued = {name: x509.load_pem_x509_certificate(pem) for name, (pem, _) in pairs(cluster, PLANE, secrets).items()}
    issued |= {f"{name}-ca": pki.load_certificate(pair.cert_pem) for name, pair in secrets.authorities.items()}
    assert listed == {name: certificate.not_valid_after_utc for name, certificate in issued.items()}
    worker = expiries(cluster, cluster.workers[0], secrets)
    assert [name for name, _ in worker] == ["kubernetes-ca", "front-proxy-ca"]
    build_host = expiries(cluster, None, secrets)
    assert [name for name, _ in build_host] == [
        "kubernetes-ca",
        "kubelet-serving-ca",
        "etcd-ca",
        "front-proxy-ca",
        "admin",
    ]


# --- kubeconfig files


def test_daemons_connect_to_the_api_server_of_their_machine(secrets: Secrets) -> None:
    files = by_path(samples.ha(), PLANE, secrets)
    for path in ("/etc/kubernetes/controller-manager.conf", "/etc/kubernetes/scheduler.conf"):
        config = yaml.safe_load(data(files[path]))
        assert [cluster["cluster"]["server"] for cluster in config["clusters"]] == ["https://127.0.0.1:6443"]


def test_admin_conf_has_a_context_for_each_control_plane(secrets: Secrets) -> None:
    config = yaml.safe_load(certificates.admin_conf(samples.ha(), secrets, "admin"))
    assert config["apiVersion"] == "v1"
    assert config["kind"] == "Config"
    servers = {entry["name"]: entry["cluster"]["server"] for entry in config["clusters"]}
    assert servers == {f"ha-control-{i}": f"https://192.168.10.1{i}:6443" for i in (1, 2, 3)}
    assert [context["name"] for context in config["contexts"]] == list(servers)
    for entry in config["contexts"]:
        assert entry["context"] == {"cluster": entry["name"], "user": config["users"][0]["name"]}
    assert config["current-context"] == "ha-control-1"
    for entry in config["clusters"]:
        ca = base64.b64decode(entry["cluster"]["certificate-authority-data"])
        assert ca == secrets.authorities["kubernetes"].cert_pem
    assert (
        base64.b64decode(config["users"][0]["user"]["client-key-data"])
        == secrets.leaf_keys[admin_owner("admin"), "admin"]
    )


@pytest.mark.parametrize(
    ("changes", "server"),
    [
        ({"vip": IPv4Address("192.168.10.9")}, "https://192.168.10.9:6443"),
        (
            {"vip": IPv4Address("192.168.10.9"), "control_plane_endpoint": Endpoint("api.example.org", 443)},
            "https://api.example.org:443",
        ),
    ],
)
def test_the_shared_endpoint_comes_first(changes: dict[str, object], server: str, secrets: Secrets) -> None:
    config = yaml.safe_load(certificates.admin_conf(samples.ha(**changes), secrets, "admin"))
    assert config["current-context"] == "ha"
    assert config["clusters"][0] == {"name": "ha", "cluster": config["clusters"][0]["cluster"]}
    assert config["clusters"][0]["cluster"]["server"] == server
    assert len(config["contexts"]) == 4
    names = [entry["cluster"].get("tls-server-name") for entry in config["clusters"]]
    assert names == [None if "control_plane_endpoint" in changes else "kubernetes", *["kubernetes"] * 3]


def test_names_that_yaml_would_misread_stay_text(tmp_path: Path) -> None:
    cluster = replace(samples.single(), name="1e3")
    secrets = store.open(tmp_path / "s", cluster, now=NOW)
    config = yaml.safe_load(certificates.admin_conf(cluster, secrets, "admin"))
    assert config["current-context"] == "1e3-only"
    files = by_path(cluster, cluster.nodes[0], secrets)
    assert yaml.safe_load(data(files["/etc/kubernetes/scheduler.conf"]))["current-context"] == "1e3"


# --- the table in the documentation


def test_the_documentation_shows_every_profile() -> None:
    table = tables.profile_table()
    for spec in PROFILES:
        line = next(line for line in table.splitlines() if line.startswith(f"| {spec.name} |"))
        assert spec.path in line
        assert f"`{spec.common_name}`" in line
        assert line.count("|") == 3
    assert all(f"`{spec.name}-ca`" in table for spec in AUTHORITIES)


def test_every_component_has_its_own_certificate() -> None:
    assert len({spec.name for spec in PROFILES}) == len({spec.common_name for spec in PROFILES}) == len(PROFILES)
    assert not [spec for spec in PROFILES if spec.organization == "system:masters"]
