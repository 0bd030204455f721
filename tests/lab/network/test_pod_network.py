"""Run a cluster with another project's pod network, and without Nodebake's kube-proxy."""

from pathlib import Path

from nodebake.builder.lab.host import LabError
from nodebake.builder.model.resources import resource
from nodebake.builder.sources.records import read_fetched
from tests.lab.applications import third_party
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, build, carry

CLUSTER = "network"


def test_kube_router_and_a_proxy_in_pods_replace_flannel_and_kube_proxy(bake: Baker, tmp_path: Path) -> None:
    """kube-router is not the service proxy: that needs IPVS, which the host's kernel may lack."""
    third_party.kube_router(tmp_path)
    third_party.service_proxy(tmp_path, kube_proxy(bake))
    images = ["busybox.tar", *sorted(map(str, tmp_path.glob("*.tar")))]
    manifests = sorted(map(str, tmp_path.glob("*.yaml")))
    bake.write(CLUSTER, f"images: {images}", f"extraObjects: {manifests}")
    bake.run(CLUSTER)
    with switched_on(bake, CLUSTER) as lab:
        run_steps(lab, install, find_only_the_replacements, use_the_network, check_health)

        # Each node has to start a new pod before the update continues.
        bundle = build(lab, bake.project, "kubelet: {maxPods: 90}")
        plane = lab.machine("control-1")
        plane.run(f"nodebake update {carry(plane, bundle)} --yes", timeout=WHOLE)
        checks.wait_max_pods(lab, "worker-1", 90)
        run_steps(lab, use_the_network, enforce_a_policy, check_health, checks.check_nothing_was_sent_outside)


def kube_proxy(bake: Baker) -> Path:
    """Return the kube-proxy in the build's cache. The payloads do not contain it."""
    bake.write(CLUSTER)
    bake.run(CLUSTER, "binaries")
    programs = read_fetched(bake.project.root / "build" / CLUSTER / "binaries" / "amd64.json")
    return next(program.path for program in programs if program.name == "kube-proxy")


def find_only_the_replacements(lab: Lab) -> None:
    for machine in lab.machines.values():
        assert machine.run("ls /etc/cni/net.d").stdout.split() == ["10-kuberouter.conflist"]
        programs = set(machine.run("ls /opt/nodebake/current/bin").stdout.split())
        assert programs & {"kubelet", "flanneld", "kube-proxy"} == {"kubelet"}


def use_the_network(lab: Lab) -> None:
    """Connect from pod to pod, to a ClusterIP and to NodePorts, and resolve a name."""
    names = sorted(lab.machines)
    checks.apply(lab, *workload.web())
    pods = {pod["spec"]["nodeName"]: pod for pod in checks.wait_pods(lab, "app=web", len(names), BOOT)}
    pod_names = {name: pod["metadata"]["name"] for name, pod in pods.items()}
    checks.check_pod_network(lab, pods, pod_names)
    checks.check_services(lab, names, pod_names, checks.get(lab, "service", "web")["spec"]["clusterIP"])


def enforce_a_policy(lab: Lab) -> None:
    source, target = checks.wait_pods(lab, "app=web", 2)
    name = source["metadata"]["name"]
    url = f"http://{target['status']['podIP']}:8080/"

    def is_refused() -> bool:
        try:
            checks.fetch_from_pod(lab, name, url)
        except LabError as error:
            return "Connection refused" in str(error)
        return False

    spec = {"podSelector": {}, "policyTypes": ["Ingress"]}
    checks.apply(lab, resource("networking.k8s.io/v1", "NetworkPolicy", "deny", spec=spec))
    lab.wait(is_refused, 60, "kube-router rejects the connection")
    lab.kubectl("delete", "networkpolicy", "deny")
    checks.wait_pod_reaches(lab, name, url, [target["spec"]["nodeName"]])


def check_health(lab: Lab) -> None:
    for machine in lab.machines.values():
        wait_healthy(machine)
