"""Fields of kubelet.config for the kubelet's managers. The build's rules and the real kubelet get the same lists."""

STATIC_CPU = "cpuManagerPolicy: static"
STATIC_MEMORY = "memoryManagerPolicy: Static, reservedMemory: [{numaNode: 0, limits: {memory: %s}}]"
_OPTIONS = STATIC_CPU + ", cpuManagerPolicyOptions: {%s}"
_ALPHA = "featureGates: {CPUManagerPolicyAlphaOptions: true}, "
_TOPOLOGY = "topologyManagerPolicy: restricted, topologyManagerPolicyOptions: {%s}"
_NO_CPU = "kubeReserved: {cpu: '0'}, systemReserved: {cpu: '0'}, "

ACCEPTED = [
    STATIC_MEMORY % "712Mi",
    STATIC_MEMORY % "1Gi" + ", kubeReserved: {memory: 768Mi}, evictionHard: {memory.available: 0%}",
    _NO_CPU + STATIC_CPU + ", reservedSystemCPUs: '0'",
    _OPTIONS % "full-pcpus-only: 'true', strict-cpu-reservation: 'true', distribute-cpus-across-numa: 'true'",
    _ALPHA + _OPTIONS % "align-by-socket: 'true', distribute-cpus-across-cores: 'true', full-pcpus-only: 'false'",
    _OPTIONS % "prefer-align-cpus-by-uncorecache: 'true'",
    _TOPOLOGY % "prefer-closest-numa-nodes: 'true', max-allowable-numa-nodes: '16'",
]
# The fields, a part of Nodebake's error, and a part of the kubelet's error
REFUSED = [
    ("memoryManagerPolicy: Static", "reservedMemory: [{numaNode: 0, limits: {memory: 712Mi}}]", "is not equal"),
    (STATIC_MEMORY % "1Gi", "712Mi: kubeReserved.memory 256Mi + systemReserved.memory 256Mi +", "is not equal"),
    (STATIC_MEMORY % "712Mi" + ", kubeReserved: {memory: 1G}", 'a total of "1478150656"', "is not equal"),
    (STATIC_MEMORY % "712Mi" + ", evictionHard: {memory.available: 5%}", "a percentage", "is not equal"),
    (STATIC_MEMORY % "712Mi, hugepages-2Mi: 2Mi", "cannot reserve hugepages-2Mi", "is not equal"),
    (_NO_CPU + STATIC_CPU, "needs a reserved CPU", "unable to determine reserved CPU"),
    ("cpuManagerPolicyOptions: {full-pcpus-only: 'true'}", "Add cpuManagerPolicy: static", "unsupported options"),
    (_OPTIONS % "full-pcpu-only: 'true'", "Did you mean full-pcpus-only?", "unknown CPU Manager Policy option"),
    (_OPTIONS % "full-pcpus-only: 'yes'", '"true" or "false"', "bad value"),
    (_OPTIONS % "align-by-socket: 'true'", "CPUManagerPolicyAlphaOptions: true", "Alpha-level"),
    (
        _OPTIONS % "distribute-cpus-across-numa: 'true', prefer-align-cpus-by-uncorecache: 'true'",
        "cannot be combined",
        "at the same time",
    ),
    (
        _ALPHA + _OPTIONS % "align-by-socket: 'true'" + ", topologyManagerPolicy: single-numa-node",
        "cannot be combined",
        "incompatible",
    ),
    (_TOPOLOGY % "prefer-closest-numa-node: 'true'", "Did you mean", "unknown Topology Manager Policy option"),
    (_TOPOLOGY % "max-allowable-numa-nodes: '4'", '"8" or more', "minimum value"),
    ("qosReserved: {memory: 1Gi}", "a percentage", "percentage expected"),
    ("evictionHard: {memory.available: 0Mi}", "write 0%", "must be positive"),
    ("syncFrequency: -1s", "a duration", "invalid sync frequency"),
]
# The fields before and after a change that the kubelet's state does not survive
CHANGES = [
    ("", STATIC_CPU),
    (STATIC_CPU, _OPTIONS % "strict-cpu-reservation: 'true'"),
    ("", STATIC_MEMORY % "712Mi"),
    (STATIC_MEMORY % "712Mi", STATIC_MEMORY % "968Mi" + ", kubeReserved: {memory: 512Mi}"),
]
