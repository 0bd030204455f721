"""Upstream's settings in the cluster file: their way into the machines' files, and the rules that need no program."""

import json
from pathlib import Path

import pytest
import yaml

from nodebake.builder.artifacts import payload
from nodebake.builder.checks import settings
from nodebake.builder.clusterfile import schema
from nodebake.builder.render.settings import flags_of
from nodebake.builder.util.errors import BakeError
from tests.support.builder.cluster_files import cluster, errors, load, node
from tests.support.builder.rendered import texts

DROP_IN = "/etc/kubernetes/kubelet.conf.d/20-cluster-file.conf"
API_SERVER = "/etc/systemd/system/kube-apiserver.service"
ISSUER = "kubernetes: {apiServer: {authentication: {jwt: [{issuer: {%s}}]}}}"


def flag(component: str, text: str) -> str:
    return f"kubernetes: {{{component}: {{extraArgs: {{{text}}}}}}}"


def field(component: str, text: str) -> str:
    line = f"{component}: {{config: {{{text}}}}}"
    return line if component == "kubelet" else f"kubernetes: {{{line}}}"


# line of the cluster file, the text at which the error points, part of the message, part of the remedy
MISTAKES = [
    (flag("apiServer", "oidc-issuer-url: x"), "oidc", "Nodebake manages", "apiServer.authentication"),
    (flag("apiServer", "service-cluster-ip-range: x"), "service-", "Nodebake manages", "networking.serviceSubnet"),
    (flag("apiServer", "service_cluster_ip_range: x"), "service_", "not a flag name", "event-ttl"),
    (flag("apiServer", "anonymous-auth: false"), "anonymous", "Nodebake manages", "only /livez"),
    (flag("apiServer", "authorization-mode: 'RBAC,Node'"), "authorization", "Nodebake manages", "RBAC are on"),
    (flag("apiServer", "audit-policy-file: a"), "audit", "Nodebake manages", "apiServer.auditPolicy"),
    (flag("apiServer", "audit-log-path: a"), "audit", "Nodebake manages", "/var/log/kubernetes/audit.log"),
    (flag("apiServer", "admission-control-config-file: a"), "admission", "Nodebake manages", "podSecurity"),
    (field("kubelet", "configMapAndSecretChangeDetectionStrategy: watch"), "watch", "cannot set", "or Watch"),
    (field("kubelet", "tlsCipherSuites: []"), "tls", "Nodebake manages", "AES-GCM"),
    (field("kubeProxy", "metricsBindAddress: '0.0.0.0:1'"), "'", "cannot set", "0.0.0.0:10249"),
    (flag("apiServer", "--v: 2"), "--v", "not a flag name", "without leading dashes"),
    (flag("apiServer", "v: [1]"), "[1]", "cannot be a list", '"a,b"'),
    (flag("apiServer", "v: null"), "null", "has no value", "true"),
    (flag("apiServer", "audit-webhook-config-file: a"), "audit", "name a file", "Remove"),
    (flag("apiServer", "disable-admission-plugins: 'A,ValidatingAdmissionPolicy'"), "'A", "cannot set", "Keep"),
    (flag("apiServer", "feature-gates: ManifestBasedAdmissionControlConfig=0"), "Mani", "cannot set", "Keep"),
    (flag("apiServer", "disable-admission-plugins: '\"MutatingAdmissionPolicy\"'"), "'", "cannot set", "quotes"),
    (flag("controllerManager", "controllers: '\"-csrsigning\"'"), "'", "cannot set", "quotes"),
    (flag("apiServer", "feature-gates: 'kube : MutatingAdmissionPolicy=f'"), "'", "cannot set", "Keep"),
    (flag("apiServer", "runtime-config: admissionregistration.k8s.io/v1=false"), "admission", "cannot set", "stable"),
    (flag("apiServer", "runtime-config: 'api/beta=true, apps/v1/daemonsets = 0'"), "'", "cannot set", "stable"),
    (flag("apiServer", "runtime-config: admissionregistration.k8s.io/v1beta1=false"), "adm", "cannot set", "1.35"),
    (flag("apiServer", "runtime-config: api/all=false"), "api/", "cannot set", "stable"),
    (flag("scheduler", "authorization-always-allow-paths: /metrics"), "auth", "Nodebake manages", "who is trusted"),
    (flag("controllerManager", "cluster-cidr: x"), "cluster-", "Nodebake manages", "networking.podSubnet"),
    (flag("controllerManager", "controllers: -csrsigning"), "-csr", "cannot set controllers", "certificate requests"),
    (flag("controllerManager", "bind-address: 10.0.0.1"), "10.", '"10.0.0.1"', "Write 0.0.0.0"),
    (flag("scheduler", "kube-api-qps: 9"), "kube-api", "Nodebake manages", "ignores this flag"),
    (flag("etcd", "initial-cluster-state: new"), "initial", "Nodebake manages", "nodes"),
    (flag("etcd", "auto-compaction-retention: 1d"), "1d", "cannot set", "30m"),
    ("kubernetes: {etcd: {extraArg: {}}}", "extraArg", "unknown key", "Did you mean kubernetes.etcd.extraArgs?"),
    ("kubernetes: {apiServer: {authentication: {anonymous: {}}}}", "anonymous", "Nodebake manages", "load balancers"),
    (ISSUER % "url: 'https://sso.example:99999'", "'", "is not a URL", "Use a value like"),
    (ISSUER % "discoveryURL: 'https://sso.example:x'", "'", "is not a URL", "Use a value like"),
    (field("kubelet", "maxPods: 9"), "maxPods", "Nodebake manages", "maxPods of the cluster"),
    (field("kubelet", "serializeImagePulls: no"), "no", "read as true or false", "Write true, false"),
    (field("kubelet", "eventBurst: null"), "null", "has no value", "remove the key"),
    (field("kubelet", "evictionHard: {memory.available1: 1Gi}"), "memory", "unknown key", "mean memory.available?"),
    (field("kubelet", "evictionHard: {memory.available: 1GB}"), "1GB", "cannot set", "500Mi"),
    (field("kubelet", "evictionSoft: {memory.available: 1Gi}"), "1Gi", "no grace period", "evictionSoftGracePeriod"),
    (field("kubelet", "allowedUnsafeSysctls: [net.core.*, vm.swappiness]"), "vm.", "cannot set", "namespaced sysctl"),
    (node(field("kubelet", "registerWithTaints: []")), "register", "Nodebake manages", "taints"),
    (field("kubelet", "clusterDNS: []"), "[", "empty list", "Add an address"),
    (field("kubelet", "clusterDNS: [10.0.0.256]"), "10.0", "cannot set", "IPv4 addresses"),
    (field("kubelet", "clusterDNS: [10.0.0.255, 127.0.0.53]"), "127.", "cannot set", "pods can reach"),
    (field("kubeProxy", "mode: ipvs"), "ipvs", "cannot set mode", "kubeProxy: false"),
    (field("kubeProxy", "iptables: {syncPeriod: 9s}"), "iptables", "ignores these fields", "mode: iptables"),
    (field("kubeProxy", "mode: iptables, nftables: {syncPeriod: 9s}"), "nftables", "ignores", "mode: nftables"),
    ("kubernetes: {kubeProxy: none}", "none", "neither a mapping nor false", "config"),
    ("kubernetes: {kubeProxy: {konfig: {}}}", "konfig", "unknown key", "Did you mean kubernetes.kubeProxy.config?"),
]


@pytest.mark.parametrize(("line", "culprit", "problem", "remedy"), MISTAKES, ids=[item[0] for item in MISTAKES])
def test_an_error_has_its_place_and_a_remedy(
    tmp_path: Path, line: str, culprit: str, problem: str, remedy: str
) -> None:
    [error] = errors(tmp_path, cluster(line))
    assert error[:2] == (8, line.index(culprit) + 1)
    assert problem in error[2]
    assert remedy in error[3]


def test_a_machine_without_a_kubelet_has_no_settings_for_one(tmp_path: Path) -> None:
    member = "- {name: e, role: etcd, address: 192.168.10.99%s}"
    loaded = load(
        tmp_path, cluster(member % "", "kubernetes: {etcd: {topology: external}}", field("kubelet", "eventBurst: 9"))
    )
    assert (loaded.etcd, loaded.node("e").kubelet_config) == ("external", "")
    [error] = errors(
        tmp_path, cluster(member % f", {field('kubelet', 'eventBurst: 9')}", "kubernetes: {etcd: {topology: external}}")
    )
    assert "have no kubelet" in error[2]


@pytest.mark.parametrize(
    ("template", "weak", "harmless", "expected"),
    [
        (flag("apiServer", "profiling: %s"), "True", "false", "check 1.2.15"),
        (flag("apiServer", "audit-log-maxage: %s"), "29", "30", "check 1.2.17"),
        (flag("apiServer", "disable-admission-plugins: 'Priority,%s'"), "ServiceAccount", "LimitRanger", "1.2.12"),
        (flag("apiServer", "tls-cipher-suites: TLS_%s_WITH_AES_128_GCM_SHA256"), "RSA", "ECDHE_RSA", "check 1.2.29"),
        (flag("scheduler", "bind-address: %s"), "0.0.0.0", "127.0.0.1", "check 1.4.2"),  # noqa: S104
        (field("kubelet", "podPidsLimit: %s"), "-2", "1024", "check 4.2.13"),
        (field("kubelet", "readOnlyPort: %s"), "10255", "0", "check 4.2.4"),
        (field("kubeProxy", "metricsBindAddress: '%s:10249'"), "0.0.0.0", "127.0.0.1", "check 4.3.1"),  # noqa: S104
        (field("kubeProxy", "metricsBindAddress: %s"), "0.0.0.0", "127.0.0.1", "check 4.3.1"),  # noqa: S104
        (
            "kubernetes: {apiServer: {authentication: {jwt: [{claimMappings: {groups: {prefix: '%s'}}}]}}}",
            "",
            "a:",
            "system:masters",
        ),
    ],
)
def test_a_weakening_value_gives_a_warning(
    tmp_path: Path, template: str, weak: str, harmless: str, expected: str
) -> None:
    usual = load(tmp_path, cluster()).warnings
    assert load(tmp_path, cluster(template % harmless)).warnings == usual
    [(_, warning, _)] = set(load(tmp_path, cluster(template % weak)).warnings) - set(usual)
    assert "c.yaml:8:" in warning
    assert expected in warning


def test_flags_replace_or_extend_those_of_the_unit(tmp_path: Path) -> None:
    flags = "audit-log-maxage: 90, goaway-chance: 0.010, enable-admission-plugins: AlwaysPullImages, watch-cache: true"
    loaded = load(tmp_path, cluster(flag("apiServer", flags)))
    unit = texts(loaded, loaded.node("p1"))[API_SERVER]
    plain = load(tmp_path, cluster())
    assert flags_of(unit) == flags_of(texts(plain, plain.node("p1"))[API_SERVER]) | {
        "audit-log-maxage": "90",
        "goaway-chance": "0.010",
        "enable-admission-plugins": "NodeRestriction,EventRateLimit,DenyServiceExternalIPs,AlwaysPullImages",
        "watch-cache": "true",
    }
    assert unit.count("--audit-log-maxage") == 1
    assert "--watch-cache=true\nRestart=always\n" in unit


def test_systemd_expands_nothing_in_a_value(tmp_path: Path) -> None:
    loaded = load(tmp_path, cluster(flag("apiServer", r"""cors-allowed-origins: '%h ${NODE_IP} "; \'""")))
    expected = r'''    "--cors-allowed-origins=%%h $${NODE_IP} \"; \\"'''
    assert expected in texts(loaded, loaded.node("p1"))[API_SERVER].splitlines()


def test_the_kubelets_mappings_merge_and_its_lists_replace(tmp_path: Path) -> None:
    shared = "kubeReserved: {cpu: 1m, memory: 1Gi}, allowedUnsafeSysctls: [net.a], memoryThrottlingFactor: 0.8"
    specific = field("kubelet", "kubeReserved: {cpu: '2'}, allowedUnsafeSysctls: [net.b]")
    pool = f"pools: [{{name: x, role: worker, count: 1, firstAddress: 192.168.10.99, {specific}}}]"
    loaded = load(tmp_path, cluster(pool, field("kubelet", shared)))
    header = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration"}
    assert yaml.safe_load(texts(loaded, loaded.node("w1"))[DROP_IN]) == header | yaml.safe_load(f"{{{shared}}}")
    assert yaml.safe_load(texts(loaded, loaded.node("x-1"))[DROP_IN]) == header | {
        "kubeReserved": {"cpu": "2", "memory": "1Gi"},
        "allowedUnsafeSysctls": ["net.b"],
        "memoryThrottlingFactor": 0.8,
    }
    assert settings.needed_programs(loaded) == ["kubelet"]


def test_the_fields_of_kube_proxy_merge_into_its_configuration(tmp_path: Path) -> None:
    loaded = load(tmp_path, cluster(field("kubeProxy", "nftables: {syncPeriod: 9s}")))
    configuration = yaml.safe_load(texts(loaded, loaded.node("w1"))["/etc/kubernetes/kube-proxy.yaml"])
    assert configuration["nftables"] == {"masqueradeAll": False, "minSyncPeriod": "1s", "syncPeriod": "9s"}


@pytest.mark.parametrize(
    ("proxy", "is_routed"),
    [
        ("{config: {mode: nftables}}", True),
        ("{config: {mode: iptables}}", True),
        ("{config: {nodePortAddresses: [primary]}}", False),
        ("false", False),
    ],
)
def test_the_operators_proxy_settings_decide_about_the_virtual_ip(tmp_path: Path, proxy: str, is_routed: bool) -> None:
    loaded = load(tmp_path, cluster(f"kubernetes: {{virtualIP: 192.168.10.9, kubeProxy: {proxy}}}"))
    files = texts(loaded, loaded.node("p1"))
    script = "/usr/local/lib/nodebake/route-node-ports"
    assert f"ExecStartPre=-{script}\n" in files["/etc/systemd/system/api-vip.service.d/nodebake-node-ports.conf"]
    assert ("th dport 30000-32767 " in files[script]) == is_routed


@pytest.mark.parametrize("ports", ["20000-20100", "20000+100"])
def test_the_virtual_ip_follows_the_range_of_node_ports(tmp_path: Path, ports: str) -> None:
    server = f"apiServer: {{extraArgs: {{service-node-port-range: {ports}}}}}"
    loaded = load(tmp_path, cluster(f"kubernetes: {{virtualIP: 192.168.10.9, {server}}}"))
    assert "th dport 20000-20100 " in texts(loaded, loaded.node("p1"))["/usr/local/lib/nodebake/route-node-ports"]


def test_a_cluster_without_kube_proxy_has_only_its_kubeconfig(tmp_path: Path) -> None:
    loaded = load(tmp_path, cluster("kubernetes: {kubeProxy: false}"))
    for machine in (loaded.node("p1"), loaded.node("w1")):
        assert [path for path in texts(loaded, machine) if "kube-proxy" in path] == ["/etc/kubernetes/kube-proxy.conf"]
        assert "kube-proxy" not in payload.programs(loaded, machine.role)


def test_only_the_authentication_has_texts_with_several_lines(tmp_path: Path) -> None:
    lines = ["kubernetes:", " apiServer:", "  authentication:", "    jwt:", "    - claimValidationRules:"]
    loaded = load(tmp_path, cluster(*lines, "      - expression: |", "          a", "          b"))
    assert json.loads(loaded.settings.authentication) == {"jwt": [{"claimValidationRules": [{"expression": "a\nb\n"}]}]}
    assert settings.needed_programs(loaded) == ["kube-apiserver"]
    with pytest.raises(BakeError, match="invisible character"):
        load(tmp_path, cluster(flag("apiServer", 'v: "1\\n--x"')))


def test_a_cluster_without_settings_needs_no_program(tmp_path: Path) -> None:
    assert (
        settings.needed_programs(load(tmp_path, cluster("kubernetes: {kubeProxy: true, etcd: {topology: stacked}}")))
        == []
    )


def test_editors_know_the_short_form() -> None:
    keys = schema.json_schema()["$defs"]["Kubernetes"]["properties"]
    assert {"type": "boolean"} in keys["kubeProxy"]["anyOf"]


def test_alpha_and_beta_apis_can_be_switched_off(tmp_path: Path) -> None:
    value = "api/alpha=false,resource.k8s.io/v1beta1=false,apps/v1=true"
    loaded = load(tmp_path, cluster(flag("apiServer", f"runtime-config: '{value}'")))
    assert value in texts(loaded, loaded.node("p1"))[API_SERVER]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([field("kubelet", "clusterDNS: [10.96.0.10]")], set()),
        ([field("kubelet", "clusterDNS: [10.96.0.3]")], {"other-cluster-dns"}),
        ([node(field("kubelet", "clusterDNS: [169.254.20.10]"))], {"other-cluster-dns"}),
        ([field("kubelet", "clusterDNS: [10.96.0.3]"), "addons: {coreDNS: false}"], set()),
    ],
)
def test_a_dns_server_that_the_operator_must_install_gives_one_warning(
    tmp_path: Path, lines: list[str], expected: set[str]
) -> None:
    assert {name for name, *_ in load(tmp_path, cluster(*lines)).warnings if "dns" in name} == expected


@pytest.mark.parametrize(
    ("rules", "logged"),
    [
        ("{level: Metadata}, {level: RequestResponse}", ""),
        ("{level: RequestResponse}", "secrets token tokenreviews"),
        ("{level: Request, resources: [{group: ''}]}", "secrets"),
        ("{level: Request, resources: [{group: apps}]}, {level: Request, nonResourceURLs: ['*']}", ""),
        ("{level: RequestResponse, resources: [{group: '*', resources: ['*/token']}]}", "token"),
        ("{level: None, resources: [{resources: [secrets]}]}, {level: Request}", "tokenreviews"),
        ("{level: None, verbs: [get]}, {level: Request}", "secrets tokenreviews"),
        ("{resources: [{resources: [secrets], resourceNames: [a]}]}, {level: Request}", "secrets tokenreviews"),
        ("malformed", ""),
        ("{resources: 1}", ""),
    ],
)
def test_an_audit_policy_that_logs_credentials_gives_a_warning(tmp_path: Path, rules: str, logged: str) -> None:
    loaded = load(tmp_path, cluster(f"kubernetes: {{apiServer: {{auditPolicy: {{rules: [{rules}]}}}}}}"))
    names = [warning.name for warning in loaded.warnings if "auditPolicy" in warning.name]
    assert [name.rpartition("/")[2] for name in names] == logged.split()


@pytest.mark.parametrize(("condition", "stops"), [("", True), ("verbs: [get]", False), ("users: [alice]", False)])
def test_only_a_rule_that_is_certain_to_log_credentials_stops(tmp_path: Path, condition: str, stops: bool) -> None:
    policy = f"{{rules: [{{level: Request, {condition}}}]}}"
    loaded = load(tmp_path, cluster(f"kubernetes: {{apiServer: {{auditPolicy: {policy}}}}}"))
    assert {warning.stops for warning in loaded.warnings if "auditPolicy" in warning.name} == {stops}
