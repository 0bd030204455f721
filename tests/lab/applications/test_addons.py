"""Use the add-ons like an application does, in containers.

Network policies and metrics need a kernel of their own: see test_machines.py.
"""

import json
import sys
import time
from pathlib import Path

from nodebake.builder import addons
from nodebake.builder.lab import host
from nodebake.builder.model.resources import resource
from tests.lab.harness import checks, workload
from tests.lab.harness.checks import apply, get, items
from tests.lab.harness.lab import Lab
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import BOOT, Baker, install, report, run_steps, status, switched_on
from tests.lab.harness.updates import WHOLE, carry
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import last_bundle

WORKERS = ("worker-1", "worker-2")
# Arguments: an address, and for HTTPS a host name and a CA file. Prints the body.
CLIENT = """
import http.client, socket, ssl, sys
address, *tls = sys.argv[1:]
client = http.client.HTTPConnection(tls[0] if tls else address)
client.sock = socket.create_connection((address, 443 if tls else 80), timeout=1)
if tls:
    client.sock = ssl.create_default_context(cafile=tls[1]).wrap_socket(client.sock, server_hostname=tls[0])
client.request("GET", "/")
print(client.getresponse().read().decode())
"""


def test_the_addons_serve_an_application_and_are_removed(bake: Baker) -> None:
    with switched_on(bake, "addons") as lab:
        install(lab)
        apply(lab, *workload.web())
        checks.wait_pods(lab, "app=web", len(WORKERS))
        run_steps(
            Operator(lab, bake.project),
            list_the_addons,
            answer_through_an_ingress,
            answer_through_a_gateway,
            keep_data_after_its_pod,
            move_an_address_when_its_node_dies,
            remove_the_addons_and_keep_the_operators_objects,
        )


def wait_answer(lab: Lab, *arguments: str | Path) -> str:
    """Send requests from the machines' switch, which is not part of the cluster. Return the name of the pod's node."""

    def answer() -> str:
        body = lab.namespaces.run([sys.executable, "-c", CLIENT, *arguments]).stdout.strip()
        return body if body in WORKERS else ""

    return lab.wait(answer, 120, f"{arguments[0]} answers")


def wait_field(lab: Lab, name: str, path: str = ".status.loadBalancer.ingress[0].ip", *options: str) -> str:
    command = ("get", name, f"--output=jsonpath={{{path}}}", *options)
    return lab.wait(lambda: lab.kubectl(*command).stdout, 120, f"{name} has {path}")


def states(lab: Lab, name: str) -> dict[str, str]:
    return {addon["key"]: addon["state"] for addon in status(lab.machine(name))["addons"]}


def list_the_addons(operator: Operator) -> None:
    """`nodebake status`, `doit info` and the bill of materials must name the add-ons."""
    lab = operator.lab
    expected = {
        "metricsServer": "metrics-server: 1 of 1 pods ready",
        "localStorage": "local-path-provisioner: 1 of 1 pods ready",
        "serviceAddresses": "metallb-controller: 1 of 1 pods ready, metallb-speaker: 3 of 3 pods ready",
        "ingress": "traefik: 2 of 2 pods ready",
    }
    lab.wait(lambda: states(lab, "worker-1").items() >= expected.items(), 180, "the add-ons are ready")
    assert "not running on this machine" in states(lab, "worker-1")["networkPolicy"]
    info = " ".join(operator.project.doit("info", f"cluster={lab.cluster.file}").stdout.split())
    materials = lab.machine("control-1").run("cat /opt/nodebake/current/payload.cdx.json").stdout
    for addon in addons.ALL:
        assert f"{addon.key} ({addon.component})" in info and addon.component in materials


def create_certificate(lab: Lab, secret: str, name: str) -> Path:
    """Create a Secret with a self-signed certificate for a host name. Return the certificate's file."""
    certificate = lab.folder / f"{secret}.crt"
    key = lab.folder / f"{secret}.key"
    subject = ["-subj", f"/CN={name}", "-addext", f"subjectAltName=DNS:{name}"]
    host.run(
        ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, "-keyout", key, "-out", certificate]
    )
    lab.kubectl("create", "secret", "tls", secret, f"--cert={certificate}", f"--key={key}")
    return certificate


def answer_through_an_ingress(operator: Operator) -> None:
    lab = operator.lab
    name = "ingress.example.internal"
    certificate = create_certificate(lab, "ingress", name)
    lab.kubectl("create", "ingress", "web", f"--rule={name}/*=web:80,tls=ingress")
    address = wait_field(lab, "ingress/web")
    assert address == "192.168.10.200" and wait_answer(lab, address, name, certificate)


def answer_through_a_gateway(operator: Operator) -> None:
    lab = operator.lab
    name = "gateway.example.internal"
    certificate = create_certificate(lab, "gateway", name)
    api = "gateway.networking.k8s.io/v1"
    listener = {"name": "tls", "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "gateway"}]}}
    route = {
        "parentRefs": [{"name": "web"}],
        "hostnames": [name],
        "rules": [{"backendRefs": [{"name": "web", "port": 80}]}],
    }
    gateway = resource(api, "Gateway", "web", spec={"gatewayClassName": "traefik", "listeners": [listener]})
    apply(lab, gateway, resource(api, "HTTPRoute", "web", spec=route))
    address = wait_field(lab, "gateway/web", ".status.addresses[0].value")
    assert address == "192.168.10.200" and wait_answer(lab, address, name, certificate)


def keep_data_after_its_pod(operator: Operator) -> None:
    lab = operator.lab
    apply(lab, *workload.claim(None), workload.pod_with_claim("writer", "echo kept >/data/file"))
    checks.wait_phase(lab, "writer", "Succeeded", 180)
    machine = lab.machine(get(lab, "pod", "writer")["spec"]["nodeName"])
    lab.kubectl("delete", "pod", "writer")
    apply(lab, workload.pod_with_claim("reader", "busybox cat /data/file"))
    checks.wait_phase(lab, "reader", "Succeeded")
    assert lab.kubectl("logs", "reader").stdout == machine.run("cat /srv/volumes/claims/*/file").stdout == "kept\n"
    lab.kubectl("delete", "pod/reader", "pvc/data")
    machine.wait(lambda: not machine.run("ls /srv/volumes/claims").stdout, 120, "the volume's folder is set aside")


def move_an_address_when_its_node_dies(operator: Operator) -> None:
    lab = operator.lab
    spec = {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "selector": {"app": "web"}}
    apply(lab, resource("v1", "Service", "outside", spec={**spec, "ports": [{"port": 80, "targetPort": 8080}]}))
    address = wait_field(lab, "service/outside")
    first = wait_answer(lab, address)  # with the policy Local, the node that announces the address also answers
    started = time.monotonic()
    lab.machine(first).crash()
    assert wait_answer(lab, address) != first
    report(f"{address} answers again {time.monotonic() - started:.1f} s after {first} lost its power")
    lab.machine(first).power_on()
    lab.wait(lambda: status(lab.machine(first)), BOOT, "the machine is healthy again")
    checks.check_no_image_was_pulled(lab)
    checks.check_nothing_was_sent_outside(lab)


def remove_the_addons_and_keep_the_operators_objects(operator: Operator) -> None:
    lab = operator.lab
    file = lab.cluster.file
    mine = resource("networking.k8s.io/v1", "IngressClass", "traefik", spec=get(lab, "ingressclass", "traefik")["spec"])
    file.with_name("mine.json").write_text(json.dumps(mine))
    off = "networkPolicy: false, metricsServer: false, localStorage: false, serviceAddresses: [], ingress: false"
    edit(file, f"addons: {{{off}}}", "extraObjects: [mine.json]")
    kept = ("ingressclass/traefik", "gateway/web", "ingress/web")
    before = [item["metadata"]["uid"] for item in items(lab, *kept)]
    operator.project.doit(f"cluster={file}", "update")
    plane = lab.machine("control-1")
    plan = plane.run(f"nodebake update {carry(plane, last_bundle(lab.build))} --yes", timeout=WHOLE).stdout
    assert "kept: Namespace nodebake-policies" in plan
    kinds = "apiservices,clusterroles,clusterrolebindings,roles,rolebindings,gatewayclasses,storageclasses,deployments"
    lab.wait(
        lambda: not items(lab, kinds, "-A", "-l", "nodebake.local/addon,nodebake.local/addon!=coreDNS"),
        240,
        "the add-ons are deleted",
    )
    assert [item["metadata"]["uid"] for item in items(lab, *kept)] == before
    assert states(lab, "control-1") == {} and status(plane)["cluster_objects"].endswith("is applied")
