"""The flags and fields that Nodebake owns, restricts or warns about. Names are separated by spaces, and may have *."""

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

_NEEDED: Final = "Remove it: the cluster depends on Nodebake's value."
_CREDENTIALS: Final = "Remove it: Nodebake sets up the certificates and keys, and who is trusted."
_HEADER: Final = "Remove it: Nodebake writes apiVersion and kind."
_NO_DAEMON: Final = "Remove it: the program would exit immediately."
_UPDATES: Final = "Remove it: updates set the emulated version."
_EMULATION: Final = "emulated-version emulation-forward-compatible min-compatibility-version"
_DELEGATION: Final = (
    "authentication-kubeconfig authentication-skip-lookup authorization-always-allow-paths authorization-kubeconfig"
    " requestheader-*"
)

# Component -> remedy -> names
OWNED: Final[Mapping[str, Mapping[str, str]]] = {
    "apiServer": {
        "Use kubernetes.apiServer.authentication.": "authentication-config oidc-*",
        "Use networking.serviceSubnet.": "service-cluster-ip-range",
        "Use networking.dnsDomain, which is part of the issuer's name.": "service-account-issuer",
        "Use the address of the node.": "advertise-address",
        "Use kubernetes.controlPlaneEndpoint for another external address or port.": "bind-address secure-port",
        "Use kubernetes.apiServer.certSANs for more names, or publicCertificate beside it for your own certificate.": (
            "cert-dir tls-*-file tls-sni-cert-key"
        ),
        "Use kubernetes.etcd.topology, and machines with the role etcd.": "etcd-servers* etcd-prefix",
        "Remove it: Node and RBAC are on. Use RBAC objects in extraObjects, or access.denied for machines.": (
            "authorization-mode authorization-config"
        ),
        "Remove it: only /livez, /readyz and /healthz answer without a credential.": "anonymous-auth",
        "Use kubernetes.apiServer.auditPolicy.": "audit-policy-file",
        "Remove it: the log is /var/log/kubernetes/audit.log. See recipes/docs/kubernetes.md#audit-policy.": (
            "audit-log-format audit-log-path"
        ),
        "Remove it. For Pod Security, use kubernetes.apiServer.podSecurity.": "admission-control-config-file",
        "Use enable-admission-plugins.": "admission-control",
        _CREDENTIALS: "client-ca-file enable-bootstrap-token-auth encryption-provider-config* etcd-*file"
        " kubelet-certificate-authority kubelet-client-* proxy-client-* requestheader-* service-account-*-file",
        _NEEDED: "allow-privileged enable-aggregator-routing kubelet-port kubelet-preferred-address-types"
        " storage-backend storage-media-type",
        _UPDATES: _EMULATION,
        _NO_DAEMON: "help version",
    },
    "controllerManager": {
        "Use name.": "cluster-name",
        "Use networking.podSubnet.": "allocate-node-cidrs cidr-allocator-type cluster-cidr",
        "Use networking.nodeCIDRMaskSize.": "node-cidr-mask-size*",
        "Use networking.serviceSubnet.": "service-cluster-ip-range",
        "Use certificates.validity.kubelet.": "cluster-signing-duration",
        _CREDENTIALS: f"{_DELEGATION} cluster-signing-*-file kubeconfig master root-ca-file service-account-*-file"
        " use-service-account-credentials",
        _NEEDED: "flex-volume-plugin-dir leader-elect leader-elect-resource-* secure-port",
        _UPDATES: _EMULATION,
        _NO_DAEMON: "help version",
    },
    "scheduler": {
        "Remove it: the scheduler ignores this flag, because it has a configuration file.": "*profiling kube-api-*",
        _CREDENTIALS: f"{_DELEGATION} kubeconfig master",
        _NEEDED: "config leader-elect leader-elect-resource-* secure-port",
        _UPDATES: _EMULATION,
        _NO_DAEMON: "help version write-config-to",
    },
    "etcd": {
        "Use the name of the node.": "name",
        "Use the address of the node.": "*advertise-*-urls listen-client-* listen-peer-urls",
        "Use nodes: Nodebake adds and removes the members.": "discovery* initial-cluster* max-learners"
        " strict-reconfig-check",
        "Use nodebake recover on a machine.": "force-new-cluster*",
        "Add a disk for /var/lib/etcd to operatingSystem.disks instead.": "data-dir wal-dir",
        _CREDENTIALS: "auth-token auto-tls cert-file client-cert-* key-file peer-* trusted-ca-file",
        _NEEDED: "config-file enable-grpc-gateway enable-log-rotation log-outputs logger unsafe-no-fsync",
        _NO_DAEMON: "h help version",
    },
    "authentication": {
        _HEADER: "apiVersion kind",
        "Remove it: load balancers need /livez, /readyz and /healthz without a credential.": "anonymous",
    },
    "auditPolicy": {_HEADER: "apiVersion kind"},
    "podSecurity": {},
    "kubelet": {
        _HEADER: "apiVersion kind",
        "Use kubelet.maxPods of the cluster.": "maxPods",
        "Use networking.dnsDomain.": "clusterDomain",
        "Use networking.podSubnet.": "podCIDR",
        "Use networking.dnsUpstream.": "resolvConf",
        "Use taints of the node or pool.": "registerWithTaints",
        "Use operatingSystem.swap: machines run without swap.": "failSwapOn memorySwap",
        "Use a DaemonSet in extraObjects: machines may not create pods.": "staticPod*",
        "Remove it: the kubelet allows only ECDHE with AES-GCM, or TLS 1.3.": "tlsCipherSuites",
        _CREDENTIALS: "authentication authorization rotateCertificates serverTLSBootstrap tls*File",
        _NEEDED: "address cgroupDriver containerRuntimeEndpoint enableServer failCgroupV1 healthz* imageServiceEndpoint"
        " podLogsDir port registerNode runOnce volumePluginDir",
    },
    "kubeProxy": {
        _HEADER: "apiVersion kind",
        "Use networking.podSubnet.": "clusterCIDR",
        "Use the name of the node.": "hostnameOverride",
        "Use the mode nftables or iptables. For another proxy, write kubeProxy: false.": "ipvs winkernel",
    },
}


class Rule(NamedTuple):
    """A rule for the values of some flags or fields.

    Attributes:
        components: Keys of OWNED.
        names: Flags, or paths of fields with dots and without the indexes of lists.
        values: A regular expression for the whole value.
        text: The remedy of an error, or the end of a warning.
    """

    components: str
    names: str
    values: str
    text: str

    def concerns(self, component: str, name: str) -> bool:
        return component in self.components.split() and any(fnmatchcase(name, item) for item in self.names.split())


_TRUE: Final = "(?i:1|t|true)"  # Go's strconv.ParseBool
_FALSE: Final = "(?i:0|f|false)"
_QUANTITY: Final = r"[0-9]+(\.[0-9]+)?([KMGTPE]i|[mkMGTPE]|[eE][0-9]+)?"
_DURATION: Final = r"([0-9]+(\.[0-9]+)?(ms|s|m|h))+"
_OCTET: Final = "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_LOCAL_OR_ALL: Final = r"(127\.0\.0\.1|0\.0\.0\.0)"
_GATES: Final = "ManifestBasedAdmissionControlConfig|MutatingAdmissionPolicy|RotateKubeletServerCertificate"
_STABLE_APIS: Final = r"api/(all|ga|legacy)|([^,=/]*/)?v[0-9]+(/[^,=]*)?"  # keys of --runtime-config
_CONTROLLERS: Final = "csr(signing|cleaner)|certificatesigningrequest-(signing|cleaner)|daemonset|node-?ipam|token-?cl"


def _with_item(item: str) -> str:
    """Return a regular expression for a list with commas that has such an item."""
    return rf"(.*,)?\s*({item})\s*(,.*)?"


def _without_item(item: str) -> str:
    return f"(?!{_with_item(item)}$).*"


# Values that the cluster needs, and formats that a program checks only after it has begun to change the machine.
REQUIRED: Final = (
    # The programs read lists as CSV, and remove the quotes. So quotes would hide an item from the other rules.
    Rule(
        "apiServer controllerManager scheduler",
        "*-admission-plugins controllers feature-gates runtime-config tls-cipher-suites",
        '[^"]*',
        "Remove the double quotes from the items of the list.",
    ),
    Rule(
        "apiServer",
        "runtime-config",
        _without_item(rf"({_STABLE_APIS})\s*=\s*{_FALSE}"),
        "Disable only alpha and beta versions: the cluster and its admission policies need the stable APIs.",
    ),
    Rule(
        "apiServer",
        "runtime-config",
        _without_item(rf"admissionregistration\.k8s\.io/v1beta1(/mutating[a-z]*)?\s*=\s*{_FALSE}"),
        "Remove the item for admissionregistration.k8s.io/v1beta1: with Kubernetes 1.35, Nodebake's admission policies "
        "need this API. With later versions, it is off by default.",
    ),
    Rule(
        "apiServer",
        "disable-admission-plugins",
        _without_item("(Mutating|Validating)AdmissionPolicy"),
        "Keep MutatingAdmissionPolicy and ValidatingAdmissionPolicy: they limit what machines and tenants can do.",
    ),
    Rule(
        "apiServer controllerManager",
        "feature-gates",
        _without_item(rf"((kube)?\s*:\s*)?({_GATES})\s*=\s*{_FALSE}"),
        f"Keep these features, which the cluster needs: {_GATES.replace('|', ', ')}.",
    ),
    Rule(
        "controllerManager",
        "controllers",
        _without_item(f"-({_CONTROLLERS})[a-z-]*"),
        "Keep the controllers for certificate requests, bootstrap tokens, DaemonSets and the nodes' pod networks.",
    ),
    Rule(
        "controllerManager scheduler",
        "bind-address",
        _LOCAL_OR_ALL,
        "Write 0.0.0.0: health checks connect to 127.0.0.1.",
    ),
    Rule(
        "etcd",
        "listen-metrics-urls",
        rf"http://{_LOCAL_OR_ALL}:2381",
        "Write http://0.0.0.0:2381: health checks connect to http://127.0.0.1:2381.",
    ),
    Rule("etcd", "auto-compaction-retention", f"[0-9]+|{_DURATION}", "Write a number, or a duration like 30m."),
    Rule("etcd", "log-level", "debug|info|warn|error|panic|fatal", "Write debug, info, warn, error, panic or fatal."),
    Rule("kubelet", "featureGates.RotateKubeletServerCertificate", "true", _NEEDED),
    # The kubelet skips an invalid address, and starts pods without the cluster's DNS.
    Rule(
        "kubelet",
        "clusterDNS",
        rf"(?!0\.|127\.)({_OCTET}\.){{3}}{_OCTET}",
        "Write IPv4 addresses that pods can reach, like [169.254.20.10].",
    ),
    Rule("kubelet", "cpuManagerPolicy", "none|static", "Write none or static."),
    Rule("kubelet", "memoryManagerPolicy", "None|Static", "Write None or Static."),
    Rule(
        "kubelet",
        "cpuManagerPolicyOptions.* topologyManagerPolicyOptions.prefer-closest-numa-nodes",
        "[01tTfF]|true|True|TRUE|false|False|FALSE",
        'Write "true" or "false", with quotes.',
    ),
    Rule("kubelet", "topologyManagerPolicyOptions.max-*", "[89]|[1-9][0-9]+", 'Write "8" or more, with quotes.'),
    Rule("kubelet", "qosReserved.*", "(100|[0-9]{1,2})%", "Write a percentage like 50%."),
    Rule("kubelet", "configMapAndSecretChangeDetectionStrategy", "Get|Cache|Watch", "Write Get, Cache or Watch."),
    Rule("kubelet", "syncFrequency", "[^-].*", "Write a duration like 1m."),
    Rule("kubelet", "evictionHard.* evictionSoft.*", r"(?![0.]+([a-zA-Z]|$)).*", "To disable the threshold, write 0%."),
    Rule("kubelet", "tlsMinVersion", "VersionTLS1[23]", "Write VersionTLS12 or VersionTLS13."),
    Rule(
        "kubelet",
        "containerLogMaxSize kubeReserved.* reservedMemory.limits.* systemReserved.*",
        _QUANTITY,
        "Write a quantity like 500m or 100Mi.",
    ),
    Rule(
        "kubelet",
        "evictionHard.* evictionMinimumReclaim.* evictionSoft.*",
        rf"{_QUANTITY}|(100|[0-9]{{1,2}}(\.[0-9]+)?)%",
        "Write a quantity like 500Mi, or a percentage like 10%.",
    ),
    Rule("kubelet", "evictionSoftGracePeriod.*", _DURATION, "Write a duration like 1m30s."),
    Rule(
        "kubelet",
        "allowedUnsafeSysctls",
        r"(kernel[./](shm|msg|sem|domainname)|fs[./]mqueue[./]|net[./]|user[./])[a-z0-9_./-]*\*?",
        "Use a namespaced sysctl, like net.core.somaxconn or kernel.msg*.",
    ),
    Rule(
        "kubeProxy",
        "mode",
        "nftables|iptables",
        "Write nftables or iptables. For another proxy, write kubeProxy: false.",
    ),
    Rule("kubeProxy", "clientConnection.kubeconfig", r"/etc/kubernetes/kube-proxy\.conf", _CREDENTIALS),
    Rule(
        "kubeProxy",
        "healthzBindAddress",
        f"{_LOCAL_OR_ALL}(:10256)?",
        "Write 0.0.0.0:10256: health checks connect to 127.0.0.1:10256.",
    ),
    Rule("kubeProxy", "metricsBindAddress", f"{_LOCAL_OR_ALL}(:10249)?", "Write 0.0.0.0:10249."),
)

_SIGNALS: Final = (
    "allocatableMemory.available",
    "containerfs.available",
    "containerfs.inodesFree",
    "imagefs.available",
    "imagefs.inodesFree",
    "memory.available",
    "nodefs.available",
    "nodefs.inodesFree",
    "pid.available",
)
# Field of the kubelet -> the keys of its mapping. The kubelet checks them only after it has begun to start.
KUBELET_KEYS: Final[Mapping[str, tuple[str, ...]]] = {
    **dict.fromkeys(("evictionHard", "evictionMinimumReclaim", "evictionSoft", "evictionSoftGracePeriod"), _SIGNALS),
    **dict.fromkeys(("kubeReserved", "systemReserved"), ("cpu", "ephemeral-storage", "memory", "pid")),
    "cpuManagerPolicyOptions": (
        "align-by-socket",
        "distribute-cpus-across-cores",
        "distribute-cpus-across-numa",
        "full-pcpus-only",
        "prefer-align-cpus-by-uncorecache",
        "strict-cpu-reservation",
    ),
    "qosReserved": ("memory",),
    "topologyManagerPolicyOptions": ("max-allowable-numa-nodes", "prefer-closest-numa-nodes"),
}


def _cis(check: str) -> str:
    """Return the end of a warning. The numbers are those of kube-bench's profile cis-1.12."""
    return f"violates check {check} of the CIS Kubernetes Benchmark"


_WEAK_CIPHER: Final = _with_item(r"\w*(_CBC_|_RC4_|_3DES_|TLS_RSA_)\w*")
WEAKENING: Final = (
    Rule("apiServer", "enable-admission-plugins", _with_item("AlwaysAdmit"), _cis("1.2.10")),
    Rule("apiServer", "disable-admission-plugins", _with_item("ServiceAccount"), _cis("1.2.12")),
    Rule("apiServer", "disable-admission-plugins", _with_item("NamespaceLifecycle"), _cis("1.2.13")),
    Rule("apiServer", "disable-admission-plugins", _with_item("PodSecurity"), _cis("5.2.1")),
    Rule("apiServer", "profiling", _TRUE, _cis("1.2.15")),
    Rule("apiServer", "audit-log-maxage", "[12]?[0-9]", _cis("1.2.17")),
    Rule("apiServer", "audit-log-maxbackup", "[0-9]", _cis("1.2.18")),
    Rule("apiServer", "audit-log-maxsize", "[0-9]{1,2}", _cis("1.2.19")),
    Rule("apiServer", "service-account-lookup", _FALSE, _cis("1.2.21")),
    Rule("apiServer", "tls-cipher-suites", f"|{_WEAK_CIPHER}", _cis("1.2.29")),
    Rule("apiServer", "service-account-extend-token-expiration", _TRUE, _cis("1.2.30")),
    Rule("podSecurity", "defaults.enforce", "privileged", _cis("5.2.1")),
    Rule("podSecurity", "exemptions.runtimeClasses", ".*", "exempts every user who chooses this class for a pod"),
    Rule(
        "podSecurity",
        "exemptions.usernames",
        "system:serviceaccount:kube-system:.*-controller",
        "exempts every user for whom this controller creates pods",
    ),
    Rule("controllerManager", "profiling", _TRUE, _cis("1.3.2")),
    Rule("controllerManager", "bind-address", r"0\.0\.0\.0", _cis("1.3.7")),
    Rule("scheduler", "bind-address", r"0\.0\.0\.0", _cis("1.4.2")),
    Rule("kubelet", "readOnlyPort", "[1-9][0-9]*", _cis("4.2.4")),
    Rule("kubelet", "streamingConnectionIdleTimeout", "(0[hms]?)+", _cis("4.2.5")),
    Rule("kubelet", "makeIPTablesUtilChains", "false", _cis("4.2.6")),
    Rule("kubelet", "podPidsLimit", "0|-[0-9]+", _cis("4.2.13")),
    Rule("kubelet", "seccompDefault", "false", _cis("4.2.14")),
    Rule("kubeProxy", "metricsBindAddress", r"0\.0\.0\.0(:.*)?", _cis("4.3.1")),
    Rule("apiServer controllerManager scheduler", "tls-min-version", "VersionTLS1[01]", "allows obsolete TLS"),
    Rule(
        "etcd", "listen-metrics-urls", r".*0\.0\.0\.0.*", "exposes etcd's metrics to the network without authentication"
    ),
    Rule(
        "authentication",
        "jwt.claimMappings.groups.prefix jwt.claimMappings.username.prefix",
        "",
        "lets the issuer choose any name, including system:masters or that of a node",
    ),
)
