"""A site returns with no command after a year without power, and again after its first certificates have expired."""

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from nodebake.agent.kube.client_certificates import Authority, issue
from nodebake.protocol import paths
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import (
    BOOT,
    Baker,
    check_status_fits,
    install,
    power_on,
    run_steps,
    switched_on,
    wait_healthy,
)
from tests.lab.machines.clocks import is_accepted
from tests.lab.security.later_clock import ShippedContainer

pytestmark = pytest.mark.needs("gcc")

NAMES = ("control", "worker")
LAST_DAY = 366 + 242 + 366  # the worker is switched off on the day before its next renewal, and for a leap year
POST_REQUEST = f"""
import http.client, ssl, sys
context = ssl.create_default_context(cafile="{paths.KUBERNETES_CA}")
context.load_cert_chain(sys.argv[1])
connection = http.client.HTTPSConnection("127.0.0.1", 6443, context=context)
connection.request("POST", "/apis/certificates.k8s.io/v1/certificatesigningrequests", "{{}}")
print(connection.getresponse().status)
"""


def test_a_site_returns_by_itself(bake: Baker) -> None:
    with switched_on(bake, "shipped", ShippedContainer) as lab:
        install(lab, *NAMES)
        checks.apply(lab, *workload.web())
        checks.wait_pods(lab, "app=web", 1)
        run_steps(lab, replace_a_certificate_of_0_5, return_after_a_year, return_after_the_first_expiry, refuse_others)


def certificate(lab: Lab, name: str, path: str = paths.KUBELET_CERTIFICATE) -> x509.Certificate:
    return x509.load_pem_x509_certificate(lab.machine(name).run("cat", path).stdout.encode())


def last_day(lab: Lab, name: str, path: str = paths.KUBELET_CERTIFICATE) -> int:
    """Return the day on which a certificate expires. The site was installed on day 0."""
    return round((certificate(lab, name, path).not_valid_after_utc - datetime.now(UTC)) / timedelta(days=1))


def issued(lab: Lab, name: str, days: int) -> str:
    """Return a kubelet's certificate and key from the cluster's CA, valid from day 0."""
    authority = Authority(lab.folder / "ca.crt", lab.folder / "ca.key")
    authority.certificate.write_text(lab.machine("control").read(paths.KUBERNETES_CA))
    authority.key.write_text(lab.machine("control").read(paths.KUBERNETES_CA_KEY))
    now = datetime.now(UTC)
    return issue(authority, f"system:node:{name}", "system:nodes", now, now + timedelta(days)).decode()


def replace_a_certificate_of_0_5(lab: Lab) -> None:
    worker = lab.machine("worker")
    assert last_day(lab, "worker") == 730
    invocation = "systemctl show --property=InvocationID kubelet kube-proxy flanneld"
    before = worker.run(invocation).stdout
    worker.run(f"cat >{paths.KUBELET_CERTIFICATE}", stdin=issued(lab, "worker", 365))
    worker.run("systemctl restart nodebake-update")  # as an update does
    worker.wait(lambda: last_day(lab, "worker") == 730, 60, "the worker has a long certificate")
    assert worker.run(invocation).stdout == before
    worker.run(f"cp {paths.KUBELET_CERTIFICATE} /root/first.pem")
    check_status_fits(worker)


def return_on(lab: Lab, day: int) -> None:
    """Cut the power, boot on a later day, and check the Nodes, a pod, its token, DNS and the status."""
    for name in NAMES:
        machine = lab.machine(name)
        assert isinstance(machine, ShippedContainer)
        machine.cut_power_until(day)
    power_on(lab, *NAMES)
    today = (datetime.now(UTC) + timedelta(day)).isoformat()[:10]

    def heartbeats() -> list[str]:
        return [lease["spec"]["renewTime"] for lease in checks.items(lab, "leases", "-n", "kube-node-lease")]

    lab.wait(lambda: min(heartbeats()) > today, BOOT, f"both kubelets report on {today}")
    checks.wait_ready(lab, BOOT, set(NAMES))
    pod = checks.wait_pods(lab, "app=web", 1)[0]["metadata"]["name"]
    checks.wait_pod_resolves(lab, pod, "web.default.svc", checks.get(lab, "service", "web")["spec"]["clusterIP"])
    token = lab.kubectl("exec", pod, "--", "busybox", "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token")
    assert is_accepted(lab, "control", token.stdout)
    worker = lab.machine("worker")
    worker.wait(lambda: last_day(lab, "worker") == day + 730, 120, "the worker has renewed its certificate")
    for name in NAMES:
        wait_healthy(lab.machine(name))
    promise = f"may stay off until {certificate(lab, 'worker').not_valid_after_utc:%Y-%m-%d}"
    assert promise in worker.run("nodebake status").stdout
    control = lab.machine("control")
    control.wait(lambda: promise in control.run("nodebake status --cluster", check=False).stdout, 120, promise)


def return_after_a_year(lab: Lab) -> None:
    return_on(lab, 366)  # the kubelet itself would renew after 511 days at the earliest
    assert last_day(lab, "control") == 730
    assert "expires on" not in lab.machine("control").run("nodebake status").stdout


def return_after_the_first_expiry(lab: Lab) -> None:
    return_on(lab, LAST_DAY)
    assert last_day(lab, "control") == LAST_DAY + 730
    assert {last_day(lab, name, paths.KUBELET_SERVING_CERTIFICATE) for name in NAMES} == {LAST_DAY + 730}
    assert "expires on" in lab.machine("control").run("nodebake status").stdout, "the site has had no update"


def refuse_others(lab: Lab) -> None:
    control = lab.machine("control")

    def answer(pem: str) -> int:
        control.write("/root/client.pem", pem)
        return int(control.run("python3", "-c", POST_REQUEST, "/root/client.pem").stdout)

    assert answer(issued(lab, "worker", LAST_DAY + 1)) == 422, "a valid certificate gets as far as the empty request"
    assert answer(lab.machine("worker").read("/root/first.pem")) == 401
    assert answer(issued(lab, "stolen", LAST_DAY + 1)) == 500
