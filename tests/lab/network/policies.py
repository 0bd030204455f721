"""Helpers for tests of NetworkPolicies. Probes run in the network namespaces of pods, which is faster than kubectl."""

import json
from dataclasses import dataclass
from typing import Any

from nodebake.builder.model.resources import resource
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine

PORTS = (80, 81)
_SERVE = "busybox httpd -p 80 && exec busybox httpd -f -p 81"
# The beginning of every program. A socket stays in the network namespace in which it was created.
PRELUDE = """
import ctypes, json, os, socket, statistics, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor
PODS, DNS = json.loads(sys.argv[1]), sys.argv[2]
def socket_in(pod, kind=socket.SOCK_STREAM, family=socket.AF_INET, protocol=0):
    with open("/proc/1/ns/net") as host, open(f"/proc/{PODS[pod][1]}/ns/net") as inside:
        assert ctypes.CDLL(None).setns(inside.fileno(), 0) == 0
        client = socket.socket(family, kind, protocol)
        ctypes.CDLL(None).setns(host.fileno(), 0)
    client.settimeout(4)
    return client
def connects(source, target, port):
    with socket_in(source, family=socket.AF_INET6 if ":" in PODS[target][0] else socket.AF_INET) as client:
        return client.connect_ex((PODS[target][0], port)) == 0
def link_local(pod):
    line = next(line for line in open(f"/proc/{PODS[pod][1]}/net/if_inet6") if line.startswith("fe80")).split()
    return socket.inet_ntop(socket.AF_INET6, bytes.fromhex(line[0])), int(line[1], 16)
def resolves(pod):
    with socket_in(pod, socket.SOCK_DGRAM) as client:
        client.sendto(bytes.fromhex("00010100000100000000000001610000010001"), (DNS, 53))
        try:
            return bool(client.recv(512))
        except TimeoutError:
            return False
"""


@dataclass(frozen=True)
class Pods:
    """Pods on one machine that listen on PORTS. places: NAMESPACE/NAME -> address, and PID of the sandbox"""

    lab: Lab
    machine: Machine
    places: dict[str, tuple[str, int]]

    def run(self, program: str) -> Any:
        """Run Python code on the machine, and return its variable `result`."""
        text = f"{PRELUDE}{program}\nprint(json.dumps(result))"
        arguments = json.dumps(self.places), str(self.lab.cluster.dns_service_address)
        return json.loads(self.machine.run("python3", "-c", text, *arguments, timeout=120).stdout)

    def over_ipv6(self) -> Pods:
        """Return the same pods with their second addresses."""
        places = {}
        for title, (_, pid) in self.places.items():
            namespace, name = title.split("/")
            address = self.lab.kubectl("get", "-n", namespace, "pod", name, "-o=jsonpath={.status.podIPs[1].ip}").stdout
            places[title] = address, pid
        return Pods(self.lab, self.machine, places)

    def blocked(self) -> set[str]:
        """Try all connections. Return those that fail, as "SOURCE TARGET PORT"."""
        probes = [(source, target, port) for source in self.places for target in self.places for port in PORTS]
        results = self.run(f"result = list(ThreadPoolExecutor(32).map(lambda probe: connects(*probe), {probes}))")
        return {" ".join(map(str, probe)) for probe, works in zip(probes, results, strict=True) if not works}

    def enforce(self, spec: dict[str, Any], *blocked: str) -> None:
        """Set the policy of the pod x/a, and wait until exactly these connections fail: SOURCE TARGET [PORT]"""
        checks.apply(self.lab, policy("only", spec))
        expected = {line if line[-1].isdigit() else f"{line} {port}" for line in blocked for port in PORTS}
        self.machine.wait(lambda: self.blocked() == expected, 30, f"exactly these are blocked: {sorted(expected)}")


def policy(name: str, spec: dict[str, Any]) -> dict[str, Any]:
    """Return a policy for the pod x/a. spec: ingress, egress or both"""
    scope = {"podSelector": {"matchLabels": {"pod": "a"}}, "policyTypes": [key.title() for key in spec]}
    return resource("networking.k8s.io/v1", "NetworkPolicy", name, namespace="x", spec={**scope, **spec})


def start_pods(lab: Lab, machine: Machine) -> Pods:
    """Start the pods x/a, x/b and y/b. Each has its name in the label `pod`."""
    names = [("x", "a"), ("x", "b"), ("y", "b")]
    places = {}
    spec = workload.pod(_SERVE, nodeName=machine.name)
    for namespace, name in names:
        pod = resource("v1", "Pod", name, namespace=namespace, labels={"pod": name}, spec=spec)
        checks.apply(lab, resource("v1", "Namespace", namespace), pod)
    for namespace, name in names:
        lab.kubectl("wait", "-n", namespace, f"pod/{name}", "--for=condition=Ready", "--timeout=400s", timeout=120)
        sandbox = f"crictl inspectp $(crictl pods -q --state=ready --namespace=^{namespace}$ --name=^{name}$)"
        details = json.loads(machine.run("bash", "-lc", sandbox).stdout)
        places[f"{namespace}/{name}"] = details["status"]["network"]["ip"], details["info"]["pid"]
    return Pods(lab, machine, places)
