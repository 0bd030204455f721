"""Upstream's settings on a running machine."""

import json

from tests.lab.harness.scenario import BOOT, Baker, install, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, build, carry, invocations, restarted_since
from tests.support.builder.doit_runs import size_with_blobs
from tests.support.kubernetes import oidc
from tests.support.security import company_ca

ADDRESS = "192.168.10.11"  # of the only machine, on which the issuer runs too


def test_a_user_logs_in_with_oidc_and_an_update_changes_one_setting(bake: Baker) -> None:
    issuer = oidc.Issuer(ADDRESS)
    company_ca.write(bake.project.clusters)
    api_server = {
        "publicCertificate": company_ca.ENTRY,
        "authentication": {"jwt": [issuer.authenticator()]},
        "auditPolicy": {"rules": [{"level": "Metadata", "users": ["oidc:alice"]}]},
        "podSecurity": {"defaults": {"enforce": "restricted"}},
        "extraArgs": {"cors-allowed-origins": r"//a\.test$,//100% b$"},  # systemd would expand or split this
    }
    bake.write(
        "single",
        f"kubernetes: {{apiServer: {json.dumps(api_server)}}}",
        "kubernetes: {controllerManager: {extraArgs: {node-monitor-grace-period: 55s}}}",
        "kubernetes: {etcd: {extraArgs: {max-wals: 6}}}",
        "kubelet: {config: {serializeImagePulls: false}}",
        "kubernetes: {kubeProxy: {config: {nftables: {syncPeriod: 29s}}}}",
    )
    bake.run("single")
    with switched_on(bake, "single") as lab:
        install(lab)
        machine = lab.machine("only")

        def arguments(unit: str) -> list[str]:
            return machine.run(f"cat /proc/$(systemctl show -P MainPID {unit})/cmdline").stdout.split("\0")

        assert r"--cors-allowed-origins=//a\.test$,//100% b$" in arguments("kube-apiserver")
        assert "--node-monitor-grace-period=55s" in arguments("kube-controller-manager")
        assert "--max-wals=6" in arguments("etcd")

        def kubelet_configuration() -> str:
            return lab.kubectl("get", "--raw=/api/v1/nodes/only/proxy/configz").stdout

        lab.wait(kubelet_configuration, BOOT, "the kubelet has its serving certificate")
        assert json.loads(kubelet_configuration())["kubeletconfig"]["serializeImagePulls"] is False

        machine.run("mkdir -p /root/issuer/public/.well-known")
        for name, text in {**issuer.files(), "issuer.py": oidc.PROGRAM.read_text()}.items():
            machine.run(f"cat >/root/issuer/{name}", stdin=text)
        machine.run(f"systemd-run --unit=issuer python3 /root/issuer/issuer.py /root/issuer {ADDRESS} {oidc.PORT}")
        machine.run("cat >/root/company.crt", stdin=(bake.project.clusters / "root.crt").read_text())
        kubectl = (
            f"/opt/nodebake/current/bin/kubectl --kubeconfig=/dev/null --server=https://{ADDRESS}:6443"
            f" --tls-server-name={company_ca.NAME} --certificate-authority=/root/company.crt"
            f" --token={issuer.token('alice')}"
        )
        # The API server asks an issuer that was down again every 10 seconds.
        machine.wait(lambda: "oidc:alice" in machine.run(f"{kubectl} auth whoami").stdout, BOOT, "alice can log in")
        assert "Forbidden" in machine.run(f"{kubectl} get pods", check=False).stderr
        lab.kubectl("create", "clusterrolebinding", "developers", "--clusterrole=view", "--group=oidc:developers")
        machine.wait(lambda: machine.run(f"{kubectl} get pods"), 60, "alice's group can list pods")

        events = machine.run("cat /var/log/kubernetes/audit.log").stdout.splitlines()
        assert {json.loads(event)["user"]["username"] for event in events} == {"oidc:alice"}
        lab.wait(lambda: lab.kubectl("get", "serviceaccount", "default"), BOOT, "pods can be created")
        assert 'violates PodSecurity "restricted' in lab.kubectl("run", "a", "--image=a", check=False).stderr

        daemons = invocations(lab)
        (bake.project.clusters / "api.key").unlink()  # the secret store has the key
        lab.cluster.file.write_text(lab.cluster.file.read_text().replace('"keyFile": "api.key", ', ""))
        bundle = build(lab, bake.project, "kubernetes: {scheduler: {extraArgs: {v: 2}}}")
        assert size_with_blobs(bundle) < 2e6
        machine.run(f"nodebake update {carry(machine, bundle)} --yes", timeout=WHOLE)
        wait_healthy(machine)
        assert "--v=2" in arguments("kube-scheduler")
        assert restarted_since(lab, daemons) == {("only", "kube-scheduler")}
