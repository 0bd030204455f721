"""Check the settings of the kubelet's CPU, memory and topology managers, which its dry run does not reach.

The kubelet creates the managers only as root, beside a container runtime, and for the hardware that it runs on. These
rules follow pkg/kubelet/cm of Kubernetes 1.37, and a test compares them with the real kubelet.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from nodebake.builder.model.findings import Finding, Loc
from nodebake.builder.model.settings import leaves
from nodebake.protocol.kubernetes.quantities import to_bytes

_OPTIONS: Final = "cpuManagerPolicyOptions"
_ACROSS_CORES: Final = "distribute-cpus-across-cores"
_ACROSS_NUMA: Final = "distribute-cpus-across-numa"
_BY_CACHE: Final = "prefer-align-cpus-by-uncorecache"
_ALPHA: Final = "CPUManagerPolicyAlphaOptions"
_BETA: Final = "CPUManagerPolicyBetaOptions"
_GATES: Final = {"align-by-socket": _ALPHA, _ACROSS_CORES: _ALPHA, _ACROSS_NUMA: _BETA}
_CONFLICTS: Final = (
    (_ACROSS_CORES, "full-pcpus-only"),
    (_ACROSS_CORES, _ACROSS_NUMA),
    (_ACROSS_CORES, _BY_CACHE),
    (_ACROSS_NUMA, _BY_CACHE),
)
_RESERVATIONS: Final = (("kubeReserved", "memory"), ("systemReserved", "memory"), ("evictionHard", "memory.available"))

Values = Mapping[Loc, Any]


def findings(configuration: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield the errors in a kubelet's whole configuration. Their places are paths in that configuration."""
    values = dict(leaves(configuration))
    with suppress(ValueError):  # a quantity with the wrong structure, which the dry run reports
        yield from _cpu_manager(values)
        if values.get(("memoryManagerPolicy",)) == "Static":
            yield from _static_memory(values)


def _cpu_manager(values: Values) -> Iterator[Finding]:
    options = {path[-1]: str(value) for path, value in values.items() if path[0] == _OPTIONS}
    if values.get(("cpuManagerPolicy",)) != "static":
        if options:
            yield Finding("the CPU manager's policy none has no options", "Add cpuManagerPolicy: static.", (_OPTIONS,))
        return
    reserved = [to_bytes(str(values.get((key, "cpu"), 0))) for key in ("kubeReserved", "systemReserved")]
    if not any(reserved) and not values.get(("reservedSystemCPUs",)):
        remedy = 'Add reservedSystemCPUs: "0", or reserve cpu in kubeReserved.'
        yield Finding("the CPU manager's policy static needs a reserved CPU", remedy, ("cpuManagerPolicy",))
    for option, gate in _GATES.items():
        default = values.get(("featureGates", "AllAlpha" if gate == _ALPHA else "AllBeta"), gate == _BETA)
        if option in options and not values.get(("featureGates", gate), default):
            yield Finding(f"{option} needs a feature gate", f"Add featureGates: {{{gate}: true}}.", (_OPTIONS, option))
    enabled = {option for option, value in options.items() if value.lower() in ("1", "t", "true")}
    for first, second in filter(enabled.issuperset, _CONFLICTS):
        yield Finding(f"{first} cannot be combined with {second}", "Remove one of them.", (_OPTIONS, first))
    if "align-by-socket" in enabled and values.get(("topologyManagerPolicy",)) == "single-numa-node":
        problem = "align-by-socket cannot be combined with topologyManagerPolicy: single-numa-node"
        yield Finding(problem, "Remove one of them.", (_OPTIONS, "align-by-socket"))


def _static_memory(values: Values) -> Iterator[Finding]:
    limits = {path: str(value) for path, value in values.items() if path[0] == "reservedMemory" and "limits" in path}
    for path in (path for path in limits if path[-1] != "memory"):
        yield Finding(f"the kubelet cannot reserve {path[-1]}", "Remove it: reserve only memory.", path)
    amounts = [str(values.get(path, 0)) for path in _RESERVATIONS]
    if amounts[-1] in ("0%", "100%"):  # both disable the threshold
        amounts[-1] = "0"
    if amounts[-1].endswith("%"):
        problem = "reservedMemory cannot match a percentage, which the memory manager's policy Static would need"
        yield Finding(problem, "Write a quantity like 500Mi.", _RESERVATIONS[-1])
        return
    needed = round(sum(map(to_bytes, amounts)))
    reserved = round(sum(to_bytes(text) for path, text in limits.items() if path[-1] == "memory"))
    if not needed:
        remedy = "Reserve memory in kubeReserved, and add the same amount to reservedMemory."
        yield Finding("the memory manager's policy Static needs reserved memory", remedy, ("memoryManagerPolicy",))
    elif reserved != needed:
        total = f"{needed >> 20}Mi" if needed % (1 << 20) == 0 else f'"{needed}"'
        terms = " + ".join(f"{'.'.join(path)} {amount}" for path, amount in zip(_RESERVATIONS, amounts, strict=True))
        yield Finding(
            f"the memory manager's policy Static needs reservedMemory with a total of {total}: {terms}",
            f"Write reservedMemory: [{{numaNode: 0, limits: {{memory: {total}}}}}], or divide that among NUMA nodes.",
            ("reservedMemory",) if limits else ("memoryManagerPolicy",),
        )
