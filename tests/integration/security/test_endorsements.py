"""Endorse the cluster's CAs with OpenSSL as the company's CA, and try the chains with real servers and clients."""

import hashlib
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from http.client import HTTPSConnection
from ipaddress import ip_network
from pathlib import Path
from unittest.mock import patch

import pytest
from cryptography import x509

from nodebake.agent.content.client import client_context
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.status import certificates as status
from nodebake.builder.checks.endorsements import check, permitted_names
from nodebake.builder.clusterfile import validation
from nodebake.builder.commands import main
from nodebake.builder.credentials import certificates, pki, rotation
from nodebake.builder.credentials.profiles import PKI, PROFILES
from nodebake.builder.site import history, inputs
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.prepare import _warnings, prepare_build
from nodebake.builder.tasks.steps.admin import AdminFiles
from nodebake.builder.util.errors import BakeError, single_errors
from nodebake.protocol import paths
from tests.support.builder.build_host import Host
from tests.support.builder.cluster_files import cluster, edit
from tests.support.content_service import content
from tests.support.etcd.members import Members
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import Layout, on_loopback
from tests.support.security.certificates import data
from tests.support.security.endorsements import CHECK, ISSUER, NEW, ROOT_ONLY, SIGN, WITH_ANSWERS, create_company, shell

pytestmark = pytest.mark.needs("openssl")
API = f"{PKI}/kube-apiserver.crt"


class Site:
    """A cluster file beside the company's CA, after step 1 of the how-to."""

    def __init__(self, folder: Path, *lines: str) -> None:
        self.folder = folder
        self.file = Host(folder).file("c.yaml", cluster(*lines, planes=2))
        self._first = Host(folder).create_build(self.file, folder / "secrets")
        create_company(folder)
        edit(self.file, ROOT_ONLY)

    def build(self, days_later: int = 0) -> Build:
        now = datetime.now(UTC) + timedelta(days=days_later)
        build = replace(self._first, cluster=validation.load(self.file, now=now), now=now)
        prepare_build(build)
        return build

    def endorse(self, script: str = SIGN) -> None:
        AdminFiles(self.build()).run(None)
        shell(self.folder, f"cp build/c/ca-requests/*.csr .\n{script}")
        edit(self.file, WITH_ANSWERS)

    def verifies(self, chain: bytes, root: bytes = b"", purpose: str = "sslserver") -> bool:
        (self.folder / "chain").write_bytes(chain)
        (self.folder / "trusted").write_bytes(root or (self.folder / "company-root.crt").read_bytes())
        command = f"openssl verify -x509_strict -purpose {purpose} -CAfile trusted -untrusted chain chain"
        return "chain: OK" in shell(self.folder, command, check=False)


def signing_with(options: str) -> str:
    return SIGN.replace("-out ", f"{options} -out ")


def files(build: Build, name: str = "p1") -> dict[str, bytes]:
    node = build.cluster.node(name)
    view = build.cluster.control_plane_view if node.has_generation else build.cluster.payload_view
    return {file.path: data(file) for file in certificates.for_node(view, node, build.secrets)}


def warnings(build: Build) -> set[str]:
    return {entry.name.partition(":")[0] for entry in _warnings(build) if entry.name.startswith(("endors", "public"))}


@pytest.mark.slow
@pytest.mark.parametrize(
    "lines",
    [
        ["certificates: {caSubject: {country: DE, organization: Müller AG, organizationalUnit: IT}}"],
        ["certificates: {keyType: rsa-2048}", "kubernetes: {apiServer: {certSANs: ['*.api.example.internal']}}"],
        [
            "- {name: lb, role: load-balancer, address: 192.168.10.5}",
            "kubernetes: {loadBalancer: nodes, virtualIP: 192.168.10.9}",
            "monitoring: {namespace: monitoring}",
        ],
    ],
)
def test_only_serving_certificates_change_and_renewed_ones_verify_too(tmp_path: Path, lines: list[str]) -> None:
    site = Site(tmp_path, *lines)
    before = site.build()
    generation = history.generation(before).number
    site.endorse()
    after = site.build()
    assert not warnings(after)
    assert history.generation(after).number == generation + 1
    assert inputs.common_node_files(after) == inputs.common_node_files(before), "no worker's ISO is built again"
    for node in after.cluster.nodes:
        after.audit.node_files(certificates.for_node(after.cluster, node, after.secrets), node)
        old = files(before, node.name)
        new = files(after, node.name)
        serving = {f"{spec.path}.crt" for spec in PROFILES if spec.server and spec.name != "metrics"} & old.keys()
        assert {path for path in old if old[path] != new[path]} == serving
        assert all(new[path].startswith(old[path]) and site.verifies(new[path]) for path in serving)
    after.rekey(["p1"])
    assert site.verifies(files(site.build())[API])


@pytest.mark.slow
def test_a_stolen_ca_key_serves_only_the_clusters_names(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.endorse()
    secrets = site.build().secrets

    def forge(*names: str) -> bytes:
        subject = pki.Subject("system:node:w1", server=True, client=True, sans=names)
        pair = secrets.authorities["kubelet-serving"]
        key = pki.new_key("ecdsa-p256")
        leaf = pki.leaf(subject, key, pair, start=secrets.generated, end=secrets.authorities_end, serial_seed=b"")
        return leaf + (tmp_path / "kubelet-serving.crt").read_bytes()

    assert site.verifies(forge("w1", "192.168.10.21"))
    assert not site.verifies(forge("w1"), purpose="sslclient")
    assert not site.verifies(forge("mail.example.internal"))
    assert not site.verifies(forge("192.168.10.99"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (signing_with("-subj /O=Company/CN=$name-ca"), "its subject"),
        (signing_with("-addext subjectKeyIdentifier=0102"), "key identifier"),
        (signing_with("-sha1"), "cannot verify"),
        (signing_with("-addext nameConstraints=DER:0500"), "malformed"),
        (signing_with("-addext 'nameConstraints=permitted;email:@example.org'"), "invalid name constraint"),
        (signing_with("-addext 'nameConstraints=excluded;URI:192.0.2.1'"), "invalid name constraint"),
        (f"{ISSUER} -addext 'nameConstraints=excluded;email:example.org.'\n{SIGN}", "invalid name constraint"),
        (SIGN + "openssl x509 -in etcd.crt -out alone; mv alone etcd.crt", "cannot verify"),
        (SIGN + "cp issuer.crt etcd.crt", "no CA of this cluster"),
        (SIGN + "cp kubernetes.crt etcd.crt", "the same CA"),
        (SIGN + "cp etcd.csr etcd.crt", "only CERTIFICATE REQUEST"),
        (SIGN + "cat issuer.crt >>company-root.crt", "not a root"),
        (SIGN + "rm etcd.crt", "no such file"),
    ],
    ids=lambda value: "" if "\n" in value else value,
)
def test_a_wrong_answer_is_one_error_with_its_line(tmp_path: Path, script: str, expected: str) -> None:
    site = Site(tmp_path)
    site.endorse(script)
    with pytest.raises(BakeError, match=expected) as caught:
        site.build()
    [error] = single_errors(caught.value)
    line = int(str(error.where).split(":")[1])
    assert error.remedy and ".crt" in site.file.read_text().splitlines()[line - 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("extension", "kind"),
    [
        ("nameConstraints=permitted;IP:0.0.0.0/0.0.0.0", "unconstrained"),
        ("nameConstraints=excluded;DNS:example.org", "unconstrained"),
        ("extendedKeyUsage=serverAuth,clientAuth", "unconstrained"),
        ("nameConstraints=permitted;DNS:example.org,permitted;IP:0.0.0.0/0.0.0.0", "unusable"),
        ("basicConstraints=CA:false", "unusable"),
    ],
)
def test_an_answer_that_is_too_wide_or_too_narrow_is_a_warning(tmp_path: Path, extension: str, kind: str) -> None:
    site = Site(tmp_path)
    site.endorse(signing_with(f"-addext '{extension}'"))
    build = site.build()
    assert warnings(build) == {f"endorsement-{kind}"}
    assert files(build)[API].count(b"BEGIN") == (1 if kind == "unusable" else 3)


@pytest.mark.slow
def test_a_new_worker_and_expiry_are_only_warnings(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.endorse()
    site.file.write_text(cluster(WITH_ANSWERS, planes=2, workers=2))
    assert warnings(site.build()) == {"endorsement-unusable"}
    site.endorse()
    late = site.build(days_later=731)
    assert warnings(late) == {"public-certificate-expired"}
    late.rekey(["p1"])
    machine = System(tmp_path / "machine")
    for path, pem in files(site.build(days_later=731)).items():
        write_atomic(machine.path(path), pem)
    checked = status.check_all(machine, late.now)
    assert not status.problems(checked)
    assert len(status.warnings(checked)) == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("constraints", "is_usable"),
    [
        ("IP:192.168.10.0/255.255.255.0", True),
        ("IP:192.168.10.0/255.255.255.240", False),
        ("DNS:p1,permitted;DNS:p2,permitted;DNS:W1,permitted;email:.example.org", True),
        ("DNS:p1,permitted;DNS:p2", False),
    ],
)
def test_workers_are_checked_without_signatures(tmp_path: Path, constraints: str, is_usable: bool) -> None:
    site = Site(tmp_path)
    site.endorse(signing_with(f"-addext 'nameConstraints=permitted;{constraints}'"))
    build = site.build()
    with patch.object(pki, "leaf", wraps=pki.leaf) as leaf:
        names = {warning.name for warning in check(build.cluster, build.secrets)}
    assert ("endorsement-unusable:kubelet-serving" not in names) == is_usable
    assert {call.args[0].common_name for call in leaf.call_args_list} == {"p1", "p2"}


@pytest.mark.slow
def test_a_rotation_needs_no_new_answers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    site = Site(tmp_path, "certificates: {caSubject: {country: DE, organization: Example, organizationalUnit: IT}}")
    site.endorse()
    old_ca = site.build().secrets.trusted["kubernetes"]
    assert pki.load_certificate(old_ca).subject.rfc4514_string() == "CN=kubernetes-ca,OU=IT,O=Example,C=DE"
    main.rekey(site.build(), ["ca"])
    assert "revoke the old endorsements" in capsys.readouterr().out
    build = site.build()
    assert pki.load_certificate(build.secrets.trusted["kubernetes"]).subject != pki.load_certificate(old_ca).subject
    assert warnings(build) == {"endorsement-unusable"}
    chains = [files(build.with_secrets(secrets))[API] for secrets in rotation.rounds(build.secrets)]
    assert list(map(site.verifies, chains)) == [True, True, False, False]
    assert all(site.verifies(chain, old_ca) for chain in chains)

    shell(tmp_path, "cp kubernetes.crt old.crt")
    site.endorse()

    build = site.build()
    chain = files(build)[API]
    assert site.verifies(chain) and site.verifies(chain, build.secrets.trusted["kubernetes"])
    assert not site.verifies(chain, old_ca) and warnings(build) == {"endorsement-after-rotation"}

    edit(site.file, "certificates: {endorsements: {certFiles: [old.crt, kubernetes.crt]}}")
    build = site.build()
    assert all(site.verifies(files(build.with_secrets(secrets))[API]) for secrets in rotation.rounds(build.secrets))


@pytest.mark.built
def test_the_root_verifies_real_servers_and_authenticates_no_client(tmp_path: Path, binaries: Path) -> None:
    """The members get their endorsements one at a time, and keep their data. Those of p2 have expired."""
    site = Site(tmp_path)
    plain = on_loopback(site.build().cluster)
    # Layout moves the machines to loopback addresses, which a cluster file cannot have.
    secrets = site.build().secrets
    for name, pair in secrets.authorities.items():
        permitted = [*permitted_names(plain, secrets, name), x509.IPAddress(ip_network("127.0.0.0/8"))]
        (tmp_path / f"{name}.csr").write_bytes(pki.endorsement_request(pair, permitted))
    edit(site.file, WITH_ANSWERS)
    expire = "openssl x509 -req -in $name.csr -CA issuer.crt -CAkey issuer.key -copy_extensions copy -days 0 >$name.crt"
    endorsed = {}
    for name, script in {"p2": SIGN.replace("cat ", f"{expire}; cat "), "p1": SIGN}.items():
        shell(tmp_path, script)
        endorsed[name] = replace(plain, endorsements=site.build().cluster.endorsements)
    members = Members(tmp_path, plain, binaries)
    first, second = members.machines.values()
    with ExitStack() as stack:
        stack.callback(members.off)
        members.on()
        members.ready()
        for node in plain.control_planes:
            members.off(node.name)
            Layout(tmp_path / node.name, endorsed[node.name], node, binaries)
            members.on(node.name)
            members.ready()
            members.ctl(node.name, f"put {node.name} written")
        assert "written" in members.ctl("p2", "get p1")
        stack.enter_context(first.running("kube-apiserver.service")).until("Serving securely")
        for machine in (first, second):
            stack.enter_context(content.serving(machine))

        address = str(first.node.address)
        for endpoint in (f"{first.localhost}:6443", *(f"{address}:{port}" for port in (6444, 2379, 2380))):
            command = CHECK.replace("192.168.10.11:6443", f"{endpoint} -x509_strict")
            assert "Verification: OK" in shell(tmp_path, command, check=False), endpoint

        for port in (6444, 2380):
            command = CHECK.replace("192.168.10.11:6443", f"{second.node.address}:{port}")
            assert "has expired" in shell(tmp_path, command, check=False)

        digest = hashlib.sha256(b"blob").hexdigest()
        content.client(first).send("PUT", f"/blobs/{digest}", b"blob")
        content.client(first).call("PUT", f"/entries/volume/{digest}", [digest])
        eventually(lambda: digest in content.client(second).stored_blobs(), "the other control plane has a copy")

        kubectl = f"{binaries}/kubectl --kubeconfig=/dev/null -s https://{first.localhost}:6443 get --raw=/api"
        kubectl += " --certificate-authority={0} --client-certificate={1} --client-key={1}"
        user = content.certificate(first, "alice")
        with_root = kubectl.format("company-root.crt", user)
        eventually(lambda: "APIVersions" in shell(tmp_path, with_root, check=False), "kubectl needs only the root")
        shell(tmp_path, kubectl.format(first.path(paths.KUBERNETES_CA), user))

        employee = f"{NEW} -subj /O=system:masters/CN=nodebake-content -addext extendedKeyUsage=clientAuth"
        shell(tmp_path, f"{employee} -CA issuer.crt -CAkey issuer.key -keyout employee.key -out employee.pem")
        shell(tmp_path, "cat issuer.crt kubernetes.crt etcd.crt front-proxy.crt employee.key >>employee.pem")
        context = client_context(tmp_path / "employee.pem", authority=tmp_path / "company-root.crt")

        def get(host: str, port: int, path: str) -> int:
            with closing(HTTPSConnection(host, port, context=context, timeout=60)) as connection:
                connection.request("GET", path)
                return connection.getresponse().status

        assert get(first.localhost, 6443, "/api/v1/secrets") == 401
        for port in (6444, 2379, 2380):
            with pytest.raises(OSError, match=r"ALERT|EOF|reset|Broken pipe"):
                get(address, port, "/version")
