"""The control plane, flanneld, kube-proxy and the bridge plug-in of a dual-stack cluster on the lab's switch.

Nodes and pods are only network namespaces. Site plays the parts of netplan and the kubelet.
"""

import json
import os
import shlex
import sys
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from nodebake.agent.kube import client_certificates
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.resources import resource
from nodebake.builder.render import network
from tests.lab.harness.network import Switch
from tests.support.builder.rendered import texts
from tests.support.kubernetes.plane import eventually
from tests.support.machines.layout import Layout
from tests.support.network import cni

SERVE = """
import contextlib, socket
server = socket.create_server(("", 80), family=socket.AF_INET6)
while True:
    with contextlib.suppress(OSError), server.accept()[0] as peer:
        peer.sendall(bytes(1 << 20))
"""


class Site:
    """The nodes of a cluster, in the namespaces m0 and m1. All daemons use an administrator's kubeconfig."""

    def __init__(self, cluster: Cluster, folder: Path, binaries: Path, stack: ExitStack) -> None:
        self._processes = stack.enter_context(ExitStack())
        self.lab = stack.enter_context(closing(Namespaces()))
        self.folder = folder
        self._binaries = binaries
        self.switch = Switch(cluster, self.lab)
        self.nodes = {
            self.switch.create_cards(node): Layout(folder / node.name, cluster, node, binaries)
            for node in cluster.nodes
        }
        self.pods: dict[str, str] = {}  # name -> IPv6 address
        self._env = ["env", f"PATH={binaries}:{os.environ['PATH']}", f"HOME={folder}"]

    def run(self, namespace: str, script: str, stdin: str = "") -> str:
        return self.lab.run([*self._env, "ip", "netns", "exec", namespace, "sh", "-ec", script], stdin=stdin).stdout

    def wait(self, namespace: str, script: str) -> None:
        eventually(
            lambda: self.run(namespace, f"{script} || (sleep 1; echo failed)").split()[-1:] != ["failed"], script, 90
        )

    def start(self, namespace: str, title: str, *command: str) -> None:
        with (self.folder / f"{namespace}-{title}.log").open("wb") as log:
            self._processes.enter_context(self.lab.start([*self._env, "ip", "netns", "exec", namespace, *command], log))

    def start_unit(self, namespace: str, name: str) -> None:
        machine = self.nodes[namespace]
        self.start(namespace, name, "env", f"NODE_NAME={machine.node.name}", *machine.command(f"{name}.service"))

    def create(self, item: dict[str, Any]) -> None:
        self.run("m0", "kubectl create --validate=false -f -", json.dumps(item))

    def connect(self, namespace: str) -> None:
        machine = self.nodes[namespace]
        device = network.configuration(machine.cluster, machine.node)["ethernets"]["eno1"]
        mode = "eui64" if device["link-local"] else "none"
        commands = ["link set lo up", f"link set eno1 addrgenmode {mode}", "link set eno1 up"]
        commands += [f"address add {address} dev eno1" for address in (*device["addresses"], machine.localhost)]
        commands += [f"route add {route['to']} via {route['via']} dev eno1" for route in device["routes"]]
        self.run(namespace, f"sysctl -e -p {machine.root}/etc/sysctl.d/92-*; ip -batch -", "\n".join(commands))

    def start_control_plane(self) -> None:
        plane = self.nodes["m0"]
        pki = plane.path("/etc/kubernetes/pki")
        ca = client_certificates.Authority(pki / "kubernetes-ca.crt", pki / "kubernetes-ca.key")
        now = datetime.now(UTC)
        login = self.folder / "admin.pem"
        login.write_bytes(client_certificates.issue(ca, "tester", "system:masters", now, now + timedelta(hours=1)))
        self.run(
            "m0",
            f"""kubectl config set-cluster a --server=https://{plane.localhost}:6443
            kubectl config set-cluster a --certificate-authority={ca.certificate}
            kubectl config set-credentials a --client-certificate={login} --client-key={login}
            kubectl config set-context a --cluster=a --user=a && kubectl config use-context a""",
        )
        self.start_unit("m0", "etcd")
        self.start_unit("m0", "kube-apiserver")
        self.wait("m0", "kubectl get --raw=/readyz")
        self.start_unit("m0", "kube-controller-manager")

    def join(self, namespace: str) -> None:
        machine = self.nodes[namespace]
        addresses = [{"type": "InternalIP", "address": address} for address in machine.node.all_addresses]
        self.create(resource("v1", "Node", machine.node.name, status={"addresses": addresses}))
        self.wait("m0", f"kubectl get node {machine.node.name} -o yaml | grep /64")
        # A namespace cannot size the host's table of connections, and the host may forbid a lower OOM score.
        self.run(namespace, rf"sed -Ei 's/(maxPerCore|oomScoreAdj):.*/\1: 0/' {machine.root}/etc/*/kube-proxy.yaml")
        for name in ("flanneld", "kube-proxy"):
            self.run(namespace, f"cp ~/.kube/config {machine.root}/etc/kubernetes/{name}.conf")
            self.start_unit(namespace, name)
        self.wait(namespace, f"cd {machine.root}; usr/local/lib/nodebake/write-cni-config run/flannel/subnet.env cni")

    def add_pod(self, namespace: str, name: str) -> None:
        machine = self.nodes[namespace]
        script = texts(machine.cluster, machine.node)[cni.PLUGIN]
        prelude = cni.shell_function(machine.path("cni"), script, self._binaries)
        self.lab.run(["ip", "netns", "add", name])
        _, address6 = json.loads(self.run(namespace, f"{prelude}cni ADD {name}"))["ips"]
        self.start(name, "server", sys.executable, "-c", SERVE)
        self.wait(name, "ss -tln | grep :80")
        self.pods[name] = address6["address"].partition("/")[0]


def python(*arguments: str) -> str:
    return shlex.join([sys.executable, "-c", *arguments])
