"""Checks for a running cluster: nodes are Ready, Services answer, volumes keep their data, no image was pulled."""

import json
import time
from dataclasses import dataclass, field
from typing import Any

from nodebake.builder.lab.background import readiness
from tests.lab.harness import workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine

measurements: list[str] = []  # measurements of this run, for the end of pytest's report


@dataclass
class Clock:
    """A stopwatch that starts when the machines are switched on. `reached` has the seconds for each milestone."""

    started: float = field(default_factory=time.monotonic)
    reached: dict[str, float] = field(default_factory=dict)

    def mark(self, milestone: str) -> None:
        """Record the time of a milestone. Later calls for the same milestone have no effect."""
        self.reached.setdefault(milestone, round(time.monotonic() - self.started, 1))


def apply(lab: Lab, *objects: dict[str, Any]) -> None:
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": list(objects)})
    # Without validation: an emulated API server needs more than half a minute to return its schema.
    command = ("apply", "--server-side", "--validate=ignore", "-f", "-")
    lab.wait(lambda: lab.kubectl(*command, stdin=text), 30, "the API server accepts the objects")


def get(lab: Lab, *arguments: str) -> Any:
    """Return the parsed output of `kubectl get ... -o json`."""
    return json.loads(lab.kubectl("get", *arguments, "-o", "json").stdout)


def items(lab: Lab, *arguments: str) -> list[dict[str, Any]]:
    """Return the objects that `kubectl get ...` lists."""
    objects: list[dict[str, Any]] = get(lab, *arguments)["items"]
    return objects


def condition(resource: dict[str, Any], kind: str) -> bool:
    """Return whether a condition of a Node or Pod is "True"."""
    conditions = resource.get("status", {}).get("conditions", [])
    return any(entry["type"] == kind and entry["status"] == "True" for entry in conditions)


def api_ready(lab: Lab) -> bool:
    return lab.kubectl("get", "--raw", "/readyz").stdout == "ok"


def ready_nodes(lab: Lab) -> set[str]:
    """Return the names of the nodes that the API server reports as Ready."""
    nodes = readiness(lab.kubectl("get", "--raw", "/api/v1/nodes").stdout)
    return {name for name, is_ready in nodes.items() if is_ready}


def wait_ready(lab: Lab, seconds: float, names: set[str] | None = None, clock: Clock | None = None) -> Clock:
    """Wait until an API server and these nodes are Ready; all nodes by default."""
    clock = clock or Clock()
    expected = names or {node.name for node in lab.cluster.kubelets}
    lab.wait(lambda: api_ready(lab), seconds, "an API server is ready")
    clock.mark("API ready")
    lab.wait(lambda: ready_nodes(lab) >= expected, seconds, f"nodes are Ready: {' '.join(sorted(expected))}")
    clock.mark("all Ready" if names is None else "nodes Ready")
    return clock


def wait_installed(lab: Lab, seconds: float) -> None:
    """Wait until first boot has succeeded on every machine."""
    for name in sorted(lab.machines):
        wait_machine_installed(lab.machine(name), seconds)


def wait_machine_installed(machine: Machine, seconds: float) -> None:
    machine.wait(
        lambda: machine.run("test -e /var/lib/nodebake/installed").returncode == 0, seconds, "first boot has finished"
    )


def wait_pods(lab: Lab, selector: str, count: int, seconds: float = 120) -> list[dict[str, Any]]:
    """Wait until there are `count` pods with these labels and all are Ready. Evicted pods do not count."""

    def ready_pods() -> list[dict[str, Any]]:
        listed = items(lab, "pods", "-l", selector, "--field-selector=status.phase!=Failed")
        pods = [pod for pod in listed if "deletionTimestamp" not in pod["metadata"]]
        return pods if len(pods) == count and all(condition(pod, "Ready") for pod in pods) else []

    return lab.wait(ready_pods, seconds, f"{count} pods with {selector} are Ready")


def containers(lab: Lab) -> set[tuple[str, str]]:
    """Return pod name and container ID of all running containers."""
    return {
        (pod["metadata"]["name"], container["containerID"])
        for pod in items(lab, "pods", "-A")
        for container in pod["status"].get("containerStatuses", [])
        if "running" in container["state"]
    }


def web_containers(lab: Lab) -> set[tuple[str, str]]:
    """Return the entries of containers() that belong to workload.web(). Assert that there are some."""
    running = {(pod, container) for pod, container in containers(lab) if pod.startswith("web-")}
    assert running
    return running


def nodes_for_pods(lab: Lab) -> list[str]:
    """Return the names of the nodes that run pods without tolerations."""
    return sorted(node.name for node in lab.cluster.kubelets if not node.taints)


def owners_of_virtual_ip(lab: Lab) -> list[str]:
    running = [machine for machine in lab.machines.values() if machine.is_on]
    return [machine.name for machine in running if f"{lab.cluster.vip}/" in machine.run("ip -o -4 address").stdout]


def wait_virtual_ip(lab: Lab, former: str = "") -> str:
    """Wait until exactly one machine has the virtual IP, but not the machine `former`. Return its name."""

    def only_owner() -> str:
        owners = owners_of_virtual_ip(lab)
        return owners[0] if len(owners) == 1 and owners != [former] else ""

    return lab.wait(only_owner, 30, f"one machine has the virtual IP, instead of {former or 'none'}")


def fetch_from_pod(lab: Lab, pod: str, url: str) -> str:
    command = (
        "busybox",
        "timeout",
        "5",
        "busybox",
        "wget",
        "-q",
        "-O",
        "-",
        url,
    )  # wget's own option -T makes it crash
    return lab.kubectl("exec", pod, "--", *command).stdout.strip()


def fetch_from_machine(lab: Lab, name: str, url: str) -> str:
    program = f"import urllib.request as u; print(u.urlopen({url!r}, timeout=3).read().decode(), end='')"
    return lab.machine(name).run("python3", "-c", program).stdout.strip()


def check_cluster(lab: Lab, clock: Clock | None = None) -> None:
    """Run all checks of this module on the cluster.

    clock: gets the milestone "Service answers"
    """
    names = nodes_for_pods(lab)
    apply(lab, *workload.web())
    address = lab.wait(lambda: get(lab, "service", "web")["spec"]["clusterIP"], 30, "the Service has an address")
    # Connect from the machine itself, which has no default route.
    lab.wait(
        lambda: fetch_from_machine(lab, names[0], f"http://{address}/") in names, 120, "the ClusterIP answers a machine"
    )
    if clock:
        clock.mark("Service answers")
    pods = {pod["spec"]["nodeName"]: pod for pod in wait_pods(lab, "app=web", len(names))}
    assert sorted(pods) == names, "each node without taints must run one pod, and the others none"
    pod_names = {name: pod["metadata"]["name"] for name, pod in pods.items()}
    check_pod_network(lab, pods, pod_names)
    check_services(lab, names, pod_names, address)
    for name, pod in pod_names.items():
        assert lab.kubectl("logs", pod).stdout == f"serving on {name}\n"
        assert lab.kubectl("exec", pod, "--", "busybox", "cat", "/tmp/www/index.html").stdout.strip() == name  # noqa: S108
    check_storage_label(lab)
    check_volume(lab)
    check_components(lab)
    check_no_image_was_pulled(lab)


def check_pod_network(lab: Lab, pods: dict[str, dict[str, Any]], pod_names: dict[str, str]) -> None:
    for source in pod_names.values():
        for name, pod in pods.items():
            wait_pod_reaches(lab, source, f"http://{pod['status']['podIP']}:8080/", [name])


def check_services(lab: Lab, names: list[str], pod_names: dict[str, str], address: str) -> None:
    """Check that the Service answers at its ClusterIP and at every node's NodePort, and that CoreDNS finds its name."""
    for pod in pod_names.values():
        wait_pod_reaches(lab, pod, f"http://{address}/", names)
        wait_pod_resolves(lab, pod, "web.default.svc", address)
    last = lab.cluster.kubelets[-1].name
    for node in lab.cluster.kubelets:
        wait_machine_reaches(lab, last, f"http://{node.address}:{workload.PORT}/", names)
        wait_machine_reaches(lab, node.name, f"http://{address}/", names)


def wait_pod_resolves(lab: Lab, pod: str, name: str, address: str) -> None:
    lab.wait(lambda: resolve(lab, pod, name) == address, 60, f"the pod {pod} finds {name}")


def resolve(lab: Lab, pod: str, name: str) -> str:
    """Resolve a name in a pod. busybox's nslookup sends the DNS query itself, without a resolver library."""
    command = ("busybox", "nslookup", f"{name}.{lab.cluster.dns_domain}")
    answer = lab.kubectl("exec", pod, "--", *command).stdout.rpartition("Name:")[2]
    return answer.rpartition("Address:")[2].strip()


def wait_pod_reaches(lab: Lab, pod: str, url: str, names: list[str]) -> None:
    lab.wait(lambda: fetch_from_pod(lab, pod, url) in names, 60, f"the pod {pod} reaches {url}")


def wait_machine_reaches(lab: Lab, name: str, url: str, names: list[str]) -> None:
    lab.wait(lambda: fetch_from_machine(lab, name, url) in names, 60, f"the machine {name} reaches {url}")


def check_storage_label(lab: Lab) -> None:
    labelled = [node for node in lab.cluster.kubelets if node.storage]
    assert labelled, "the cluster file needs a node with a storage label"
    apply(lab, workload.deployment_on_storage(str(labelled[0].storage)))
    pods = wait_pods(lab, "app=on-storage", 3)
    assert {pod["spec"]["nodeName"] for pod in pods} == {labelled[0].name}


def check_volume(lab: Lab) -> None:
    apply(
        lab, *workload.claim(lab.cluster.storage_classes[0]), workload.pod_with_claim("writer", "echo kept >/data/file")
    )
    wait_phase(lab, "writer", "Succeeded")
    volume = get(lab, "pvc", "data")["spec"]["volumeName"]
    assert volume == next(f"{node.name}-{v.name}" for node in lab.cluster.nodes for v in node.volumes)
    lab.kubectl("delete", "pod", "writer", "--wait")
    apply(lab, workload.pod_with_claim("reader", "busybox cat /data/file"))
    wait_phase(lab, "reader", "Succeeded")
    assert lab.kubectl("logs", "reader").stdout == "kept\n"


def wait_phase(lab: Lab, pod: str, phase: str, seconds: float = 60) -> None:
    lab.wait(lambda: get(lab, "pod", pod)["status"].get("phase") == phase, seconds, f"the pod {pod} is {phase}")


def wait_max_pods(lab: Lab, name: str, pods: int) -> None:
    lab.wait(
        lambda: int(get(lab, "node", name)["status"]["capacity"]["pods"]) == pods, 60, f"{name} accepts {pods} pods"
    )


def check_components(lab: Lab) -> None:
    statuses = items(lab, "componentstatuses")
    assert {status["metadata"]["name"] for status in statuses} >= {"controller-manager", "scheduler", "etcd-0"}
    assert all(condition({"status": status}, "Healthy") for status in statuses), statuses
    output = lab.kubectl("get", "--raw", "/readyz?verbose").stdout
    assert "readyz check passed" in output and "[-]" not in output, output
    leases = {lease["metadata"]["name"]: lease["spec"] for lease in items(lab, "leases", "-n", "kube-system")}
    for name in ("kube-controller-manager", "kube-scheduler"):
        assert leases[name]["holderIdentity"] and leases[name]["leaseDurationSeconds"] == 15


def check_no_image_was_pulled(lab: Lab) -> None:
    assert [event["message"] for event in items(lab, "events", "-A") if event["reason"] == "Pulling"] == []


# Multicast that the kernel and systemd-resolved send before their configuration forbids it. It never leaves the switch.
HARMLESS = {"igmp", "llmnr", "mld", "neighbour solicitation"}


def check_nothing_was_sent_outside(lab: Lab) -> None:
    strays = [stray for stray in lab.strays() if stray.kind not in HARMLESS]
    assert strays == [], strays
