"""Upstream's settings with the real programs: the checks on the build host, and the effect on a control plane."""

import json
import re
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from nodebake.agent.kube.client import ApiError
from nodebake.builder.checks import settings
from nodebake.builder.credentials.certificates import admin_conf
from nodebake.builder.model.cluster import Endpoint
from nodebake.builder.render import objects
from nodebake.builder.util.errors import BakeError, BakeErrors, Location
from tests.conftest import Project, copy_project
from tests.support import samples
from tests.support.builder.cluster_files import cluster, load
from tests.support.kubernetes import oidc, plane
from tests.support.machines.layout import IMAGES, on_loopback, reserve_network
from tests.support.security import company_ca

pytestmark = pytest.mark.gate

VALID = """\
kubernetes:
  apiServer:
    extraArgs:
      service-node-port-range: 30000-32000
      enable-admission-plugins: AlwaysPullImages
      runtime-config: api/beta=true
      goaway-chance: 0.01
      logging-format: json
    authentication:
      jwt:
        - issuer: {url: "https://192.168.10.2/realms/k8s", audiences: [kubernetes]}
          claimMappings: {username: {claim: email, prefix: "oidc:"}}
  controllerManager:
    extraArgs: {bind-address: 0.0.0.0, controllers: -ttl, node-monitor-grace-period: 30s}
  scheduler:
    extraArgs: {v: 2, leader-elect-lease-duration: 60s, leader-elect-renew-deadline: 40s}
  etcd:
    extraArgs: {heartbeat-interval: 500, election-timeout: 5000, log-level: error, log-format: console}
  kubeProxy:
    config: {nftables: {minSyncPeriod: 5s}, metricsBindAddress: "0.0.0.0:10249", healthzBindAddress: 0.0.0.0}
kubelet:
  config:
    serializeImagePulls: false
    maxParallelImagePulls: 5
    imageGCHighThresholdPercent: 60
    imageGCLowThresholdPercent: 50
    evictionHard: {memory.available: 1Gi}
    logging: {format: json}
"""
# A text in VALID, its replacement, the text at which the error points, and a part of the error
MISTAKES = [
    ("port-range", "port-rnage", "service-node", "Did you mean service-node-port-range?"),
    ("goaway-chance", "insecure-port", "insecure", "this version does not have the flag"),
    ("30000-32000", "many", "many", 'invalid argument "many"'),
    ("AlwaysPullImages", "AlwaysPullImage", "AlwaysPullImage", "Did you mean AlwaysPullImages?"),
    ("0.01", "0.5", "0.5", "goaway-chance can not be less than 0 or greater than 0.02"),
    ("audiences", "audience", "audience", "Did you mean audiences?"),
    ("https://192", "http://192", '"http://192', "URL scheme must be https"),
    ('{claim: email, prefix: "oidc:"}', '{expression: "claims.sub +"}', '"claims.sub', "Syntax error"),
    ("grace-period", "grace-perod", "node-monitor", "Did you mean node-monitor-grace-period?"),
    ("-ttl", "-ttl-controllers", "-ttl-", "Did you mean ttl-controller?"),
    ("v: 2", "feature-gates: AllBta=true", "AllBta", "Did you mean AllBeta?"),
    ("duration: 60s", "duration: 30s", "40s", "must be greater than `RenewDeadline`"),
    ("heartbeat-interval", "heartbeat-intervall", "heartbeat", "Did you mean heartbeat-interval?"),
    ("5000", "5s", "5s,", 'invalid value "5s"'),
    ("interval: 500", "interval: 2000", "5000", "should be at least as 5 times"),
    ("serializeImagePulls", "serialiseImagePulls", "serialise", "Did you mean serializeImagePulls?"),
    ("{format: json}", "{format2: json}", "format2", "Did you mean format?"),
    ("{format: json}", "{maxPods: 1}", "maxPods", "check its indentation"),
    ("Pulls: 5", "Pulls: five", "five", "cannot unmarshal string"),
    ("Percent: 60", "Percent: 160", "160", "must be between 0 and 100, inclusive"),
    (
        "    serializeImagePulls: false\n",
        "",
        "5\n    imageGCHigh",
        "cannot be larger than 1 unless SerializeImagePulls",
    ),
    ("logging: {format: json}", "topologyManagerPolicy: restrictd", "restrictd", "Did you mean restricted?"),
    ("logging: {format: json}", "featureGates: {AllBta: true}", "true}", "Did you mean AllBeta?"),
    ("minSyncPeriod", "minSyncPeriode", "minSync", "Did you mean minSyncPeriod?"),
    ("Period: 5s", "Period: 5m", "5m", "must be greater than or equal to"),
]


def check(binaries: Path, folder: Path, text: str) -> list[BakeError]:
    """Return the errors in a cluster file."""
    loaded = load(folder, text)
    (folder / "scratch").mkdir()
    try:
        settings.check(loaded, {name: binaries / name for name in settings.needed_programs(loaded)}, folder / "scratch")
    except BakeErrors as errors:
        return list(errors.errors)
    return []


def text_at(error: BakeError) -> str:
    """Return the cluster file from the place of an error on."""
    assert isinstance(error.where, Location) and error.where.line and error.where.column
    lines = error.where.file.read_text().splitlines(keepends=True)
    return "".join(lines[error.where.line - 1 :])[error.where.column - 1 :]


def test_valid_settings_are_accepted(binaries: Path, tmp_path: Path) -> None:
    assert check(binaries, tmp_path, cluster(VALID)) == []


@pytest.mark.parametrize(("old", "new", "place", "expected"), MISTAKES, ids=[item[1] for item in MISTAKES])
def test_a_mistake_has_its_place(binaries: Path, tmp_path: Path, old: str, new: str, place: str, expected: str) -> None:
    groups = [group.partition("\n") for group in re.split(r"(?m)^(?=\w)", VALID)]
    sections = [f"{name}\n{program}" for name, _, body in groups for program in re.split(r"(?m)^(?=  \w)", body)]
    [section] = [section for section in sections if old in section]
    [error] = check(binaries, tmp_path, cluster(section.replace(old, new)))
    assert expected in str(error)
    assert text_at(error).startswith(place), error


@pytest.mark.parametrize(
    ("setting", "place", "expected"),
    [
        ("auditPolicy: {rules: [{level: None}, {level: All}]}", "All", "policy: rules[1].level: Unsupported value"),
        ("auditPolicy: {rules: [{level: None, userGrops: [a]}]}", "userGrops", "Did you mean userGroups?"),
        ("auditPolicy: {rules: [{level: None, verbs: get}]}", "{rules", "cannot unmarshal string"),
        ("auditPolicy: {omitStages: [Panic]}", "{omit", "0 rules"),
        ("podSecurity: {defaults: {enforce: strict}}", "strict", "privileged, baseline, restricted"),
        ("podSecurity: {defaults: {warn-version: newest}}", "newest", "defaults.warn-version"),
        ("podSecurity: {exemptions: {namespaces: [a, B]}}", "[a, B]", "RFC 1123"),
        ("podSecurity: {exemptions: {namespace: [a]}}", "namespace:", "Did you mean namespaces?"),
    ],
)
def test_a_wrong_policy_has_its_place(binaries: Path, tmp_path: Path, setting: str, place: str, expected: str) -> None:
    [error] = check(binaries, tmp_path, cluster(f"kubernetes: {{apiServer: {{{setting}}}}}"))
    assert expected in str(error)
    assert text_at(error).startswith(place), error


def test_all_mistakes_are_reported_once_where_they_are_written(binaries: Path, tmp_path: Path) -> None:
    lines = [
        "- {name: x, role: worker, address: 192.168.10.99, kubelet: {config: {eventBurst: -1}}}",
        "pools:",
        "- {name: z, role: worker, count: 2, firstAddress: 192.168.10.100, kubelet: {config: {evntBurst: 1}}}",
        "kubelet: {config: {eventBurst: 5, syncFrequency: 3x, imageMinimumGCAge: 3x, podPidLimit: 9}}",
    ]
    places = [text_at(error)[:5] for error in check(binaries, tmp_path, cluster(*lines))]
    assert places == ["-1}}}", "evntB", "3x, i", "3x, p", "podPi"]


def test_a_program_that_does_not_work_accepts_nothing(binaries: Path, tmp_path: Path) -> None:
    loaded = load(tmp_path, cluster("kubernetes: {scheduler: {extraArgs: {v: 2}}}"))
    with pytest.raises(BakeError, match="cannot check the settings with kube-scheduler"):
        settings.check(loaded, {"kube-scheduler": binaries / "etcdctl"}, tmp_path)


@pytest.mark.usefixtures("binaries")
def test_doit_checks_the_settings_of_machines_with_another_architecture(tmp_path: Path) -> None:
    project = copy_project(tmp_path)
    (project.clusters / "c.yaml").write_text(cluster("arch: arm64", VALID.replace("serialize", "serialise")))
    project.remember("c")
    output = project.doit("cluster=recipes/clusters/c.yaml", "_settings", fails=True).stdout
    assert "c.yaml:31:5: the configuration of kubelet has no field serialiseImagePulls" in output
    assert "Did you mean serializeImagePulls?" in output


def test_a_build_puts_settings_into_node_files_and_stops_at_a_mistake(rebaking: Project) -> None:
    file = rebaking.clusters / "ha.yaml"
    seed = rebaking.root / "build/ha/seeds/worker-1.iso"
    built = {path: path.stat().st_mtime_ns for path in [seed, *rebaking.root.glob("build/ha/payloads/*.json")]}
    original = file.read_text()
    file.write_text(original + VALID.replace("port-range", "port-rnage"))
    assert "Did you mean service-node-port-range?" in rebaking.doit(fails=True).stdout
    assert {path: path.stat().st_mtime_ns for path in built} == built
    authenticator = json.dumps(oidc.Issuer("192.168.10.2").authenticator())
    company_ca.write(rebaking.clusters)
    valid = VALID.replace("  apiServer:\n", f"  apiServer:\n    publicCertificate: {json.dumps(company_ca.ENTRY)}\n")
    file.write_text(original + valid.replace("    jwt:\n", f"    jwt:\n        - {authenticator}\n"))
    rebaking.doit()
    assert [path for path, time in built.items() if path.stat().st_mtime_ns != time] == [seed]


@contextmanager
def serving(issuer: oidc.Issuer, folder: Path) -> Iterator[None]:
    for name, text in issuer.files().items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    command = [sys.executable, str(oidc.PROGRAM), str(folder), issuer.address, str(oidc.PORT)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout and process.stdout.readline() == "listening\n"
            yield
        finally:
            process.kill()


def user_of(stand: plane.Stand, token: str) -> tuple[str, list[str]] | None:
    """Return the name and the groups that the API server gives to a token, or None if it refuses the token."""
    review = {"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}
    try:
        answer = stand.as_machine("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", review, token, None)
    except urllib.error.HTTPError as error:
        assert error.status in (401, 403)
        return None
    return answer["status"]["userInfo"]["username"], answer["status"]["userInfo"]["groups"]


def test_a_user_logs_in_with_a_token_of_an_issuer_with_a_private_ca(binaries: Path, tmp_path: Path) -> None:
    network = reserve_network()
    issuer = oidc.Issuer(f"{network}.1")
    untrusted = oidc.Issuer(f"{network}.2")
    other_ca = oidc.Issuer(untrusted.address)
    api_server = {"authentication": {"jwt": [issuer.authenticator(), other_ca.authenticator()]}}
    text = cluster(
        f"kubernetes: {{apiServer: {json.dumps(api_server)}, etcd: {{extraArgs: {{quota-backend-bytes: 123456789}}}}}}"
    )
    assert check(binaries, tmp_path, text) == []
    machines = on_loopback(replace(samples.single(), settings=load(tmp_path, text).settings))
    with (
        serving(issuer, tmp_path / "issuer"),
        serving(untrusted, tmp_path / "untrusted"),
        plane.begun(tmp_path, binaries, machines) as (stand, server),
    ):
        plane.eventually(lambda: user_of(stand, issuer.token("alice")) is not None, "the API server accepts the token")
        assert user_of(stand, issuer.token("alice")) == ("oidc:alice", ["oidc:developers", "system:authenticated"])
        assert user_of(stand, issuer.token("alice", audience="other")) is None
        assert user_of(stand, oidc.Issuer(issuer.address).token("alice")) is None, "signed with another key"
        server.until("certificate signed by unknown authority")
        assert user_of(stand, untrusted.token("alice")) is None
        with pytest.raises(urllib.error.HTTPError, match="401"):
            stand.as_machine("GET", "/version", None, None, None)
        with urllib.request.urlopen(f"http://{stand.machine.localhost}:2381/metrics") as metrics:
            assert b"etcd_server_quota_backend_bytes 1.23456789e+08" in metrics.read()


def test_the_api_server_follows_the_operators_policies(binaries: Path, tmp_path: Path) -> None:
    api_server = {
        "auditPolicy": {"rules": [{"level": "Request", "verbs": ["create"], "resources": [{"resources": ["pods"]}]}]},
        "podSecurity": {"defaults": {"enforce": "restricted"}, "exemptions": {"namespaces": ["drivers"]}},
    }
    text = cluster(f"kubernetes: {{apiServer: {json.dumps(api_server)}}}")
    assert check(binaries, tmp_path, text) == []
    machines = on_loopback(replace(samples.single(), settings=load(tmp_path, text).settings))
    pod = {"metadata": {"name": "a"}, "spec": {"containers": [{"name": "a", "image": "a"}]}}
    with plane.begun(tmp_path, binaries, machines, "--disable-admission-plugins=ServiceAccount") as (stand, _):
        plane.eventually(lambda: plane.is_ready(stand.admin), "the API server is ready")
        plane.eventually(lambda: bool(stand.found("/api/v1/namespaces/default")), "the namespaces exist")
        [default] = [item for item in objects.other_objects(machines, IMAGES) if item["metadata"]["name"] == "default"]
        stand.admin.call("PUT", "/api/v1/namespaces/default", default)
        stand.admin.call("POST", "/api/v1/namespaces", {"metadata": {"name": "drivers"}})
        for exempt in ("drivers", "kube-system"):
            stand.admin.call("POST", f"/api/v1/namespaces/{exempt}/pods", pod)
        with pytest.raises(ApiError, match="restricted:latest"):
            stand.admin.call("POST", "/api/v1/namespaces/default/pods", pod)
        log = stand.machine.path("/var/log/kubernetes/audit.log")
        plane.eventually(lambda: log.read_text().count("\n") == 6, "two stages of three requests are logged")
        assert {json.loads(line)["level"] for line in log.read_text().splitlines()} == {"Request"}


def test_the_companys_ca_vouches_only_for_the_public_name(binaries: Path, tmp_path: Path) -> None:
    company_ca.write(tmp_path)
    loaded = load(
        tmp_path, cluster(f"kubernetes: {{apiServer: {{publicCertificate: {json.dumps(company_ca.ENTRY)}}}}}")
    )
    machines = replace(
        on_loopback(samples.single()),
        public_certificate=loaded.public_certificate,
        control_plane_endpoint=Endpoint(company_ca.NAME),
    )
    with plane.begun(tmp_path, binaries, machines) as (stand, _):
        plane.eventually(lambda: plane.is_ready(stand.admin), "the agent's client connects to the address")
        config = yaml.safe_load(admin_conf(machines, stand.secrets, "admin"))
        endpoint = config["clusters"][0]["cluster"]
        # This stands in for DNS: kubectl connects to the address, and asks for the name that it would ask for.
        endpoint.setdefault("tls-server-name", company_ca.NAME)
        endpoint["server"] = stand.server
        (tmp_path / "admin.conf").write_text(json.dumps(config))

        def whoami(*flags: str) -> str:
            command = [str(binaries / "kubectl"), "auth", "whoami", "--kubeconfig=admin.conf", *flags]
            result = subprocess.run(command, cwd=tmp_path, env={}, capture_output=True, text=True, check=False)
            return result.stdout + result.stderr

        public = (f"--tls-server-name={company_ca.NAME}", "--certificate-authority=root.crt")
        assert "nodebake:admin:admin" in whoami()
        assert "nodebake:admin:admin" in whoami("--tls-server-name=kubernetes.default.svc")
        assert "nodebake:admin:admin" in whoami(*public)
        assert "unknown authority" in whoami(public[0])
        # kubectl would not even send a certificate of a CA that the server has not asked for.
        context = ssl.create_default_context(cafile=stand.authority.certificate)
        context.load_cert_chain(tmp_path / "api.crt", tmp_path / "api.key")
        with pytest.raises(urllib.error.HTTPError, match="401"):
            urllib.request.urlopen(f"https://{stand.machine.localhost}:6443/version", context=context)
