"""Run a machine with what sites commonly bring: their own units and DNS server, Multus, and iptables rules."""

import json
import shutil
from pathlib import Path

from nodebake.builder.model.resources import resource
from nodebake.builder.sources.records import read_fetched
from tests.lab.applications import third_party
from tests.lab.harness import checks, workload
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, install, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, build, carry

SITE_DNS = "10.96.0.53"
OF_THE_IMAGE = ("ssh.service", "iscsid.service")  # the image enables ssh.service and iscsid.socket
UNITS = {
    "inventory.service": "[Service]\nType=oneshot\nExecStart=touch /run/inventory\n",
    "inventory.timer": "[Timer]\nOnActiveSec=1\nAccuracySec=1\n[Install]\nWantedBy=timers.target\n",
    "site@.service": "[Service]\nExecStart=sleep 1000000\n[Install]\nWantedBy=multi-user.target\n",
    "broken.service": "[Service]\nExecStart=false\n[Install]\nWantedBy=multi-user.target\n",
}


def system_settings(folder: Path, files: dict[str, str], *units: str) -> str:
    for name, text in files.items():
        (folder / name).write_text(text)
    entries = [{"path": f"/etc/systemd/system/{name}", "source": str(folder / name)} for name in files]
    return f"operatingSystem: {json.dumps({'files': entries, 'units': units})}"


def test_units_multus_iptables_and_another_dns_server_survive_a_power_failure_and_an_update(
    bake: Baker, tmp_path: Path
) -> None:
    third_party.multus(tmp_path)
    bake.write(
        "single",
        f"images: [busybox.tar, {tmp_path}/multus.tar]",
        f"extraObjects: [{tmp_path}/multus.yaml]",
        "addons: {metricsServer: false, localStorage: false}",
        "kubernetes: {kubeProxy: {config: {mode: iptables}}}",
        system_settings(tmp_path, UNITS, "inventory.timer", "site@a.service", "broken.service", *OF_THE_IMAGE),
    )
    bake.run("single")
    with switched_on(bake, "single") as lab:
        run_steps(lab, install, check_units, use_services, attach_a_second_interface)
        assert proxy_modes(lab) == {"iptables"}
        run_steps(lab, cut_the_power, check_units, attach_a_second_interface)

        changed = dict.fromkeys(("site@.service", "broken.service"), UNITS["site@.service"].replace("1000", "2000"))
        bundle = build(
            lab,
            bake.project,
            "kubernetes: {kubeProxy: {config: {mode: nftables}}}",
            "addons: {coreDNS: false}",
            f"kubelet: {{config: {{clusterDNS: [{SITE_DNS}]}}}}",
            system_settings(tmp_path, changed, "site@a.service", "broken.service"),
            f"images: [busybox.tar, {tmp_path}/multus.tar, {dns_image(lab, tmp_path)}]",
        )
        machine = lab.machine("only")
        machine.run(f"nodebake update {carry(machine, bundle)} --yes", timeout=WHOLE)
        run_steps(lab, check_changed_units, use_the_sites_dns)
        assert proxy_modes(lab) == {"nftables"}
        wait_healthy(machine)


def dns_image(lab: Lab, folder: Path) -> Path:
    """Write the image of a DNS server that knows one name."""
    [coredns] = [file.path for file in read_fetched(lab.build / "binaries/amd64.json") if file.name == "coredns"]
    Path(shutil.copy(coredns, folder / "coredns")).chmod(0o755)
    (folder / "Corefile").write_text(".:5300 {\n hosts {\n  10.1.2.3 a.site.example\n }\n}\n")
    files = {name: folder / name for name in ("coredns", "Corefile")}
    return workload.write_image(folder / "dns.tar", "lab.local/dns:1", files, Entrypoint=["/coredns"])


def cut_the_power(lab: Lab) -> None:
    machine = lab.machine("only")
    machine.crash()
    machine.power_on()
    wait_healthy(machine)


def check_units(lab: Lab) -> None:
    machine = lab.machine("only")
    machine.run("test -e /run/inventory")
    states = machine.run("systemctl is-active inventory.timer site@a broken").stdout.split()
    assert states == ["active", "active", "failed"]


def check_changed_units(lab: Lab) -> None:
    machine = lab.machine("only")
    assert "2000000" in machine.run("cat /proc/$(systemctl show --property=MainPID --value site@a)/cmdline").stdout
    assert machine.run("find /etc/systemd/system -name 'inventory*' -o -name iscsid.service").stdout == ""
    assert machine.run("systemctl is-active inventory.timer ssh broken").stdout.split() == [
        "inactive",
        "active",
        "active",
    ]
    assert machine.run("systemctl is-enabled site@a ssh iscsid.socket").stdout.split() == ["enabled"] * 3


def proxy_modes(lab: Lab) -> set[str]:
    rules = lab.machine("only").run("/opt/nodebake/current/bin/nft list chains").stdout
    return {mode for mode, mark in {"iptables": "KUBE-SVC-", "nftables": "ip kube-proxy"}.items() if mark in rules}


def use_services(lab: Lab) -> None:
    checks.apply(lab, *workload.web())
    [pod] = checks.wait_pods(lab, "app=web", 1, BOOT)
    address = checks.get(lab, "service", "web")["spec"]["clusterIP"]
    checks.check_services(lab, ["only"], {"only": pod["metadata"]["name"]}, address)


def start_pod(lab: Lab, name: str, command: str, annotations: dict[str, str] | None = None) -> None:
    pod = resource("v1", "Pod", name, labels={"app": name}, spec=workload.pod(command))
    pod["metadata"]["annotations"] = annotations or {}
    checks.apply(lab, pod)
    checks.wait_pods(lab, f"app={name}", 1, BOOT)


def attach_a_second_interface(lab: Lab) -> None:
    machine = lab.machine("only")
    machine.wait(lambda: "00-multus" in machine.run("ls /etc/cni/net.d").stdout, BOOT, "Multus is configured")
    machine.run("ip link add storage type veth peer name filer; ip address add 10.61.0.1/24 dev filer")
    machine.run("ip link set storage up; ip link set filer up")
    addresses = {"type": "static", "addresses": [{"address": "10.61.0.2/24"}]}
    config = json.dumps({"cniVersion": "1.0.0", "type": "macvlan", "master": "storage", "ipam": addresses})
    checks.apply(lab, resource("k8s.cni.cncf.io/v1", "NetworkAttachmentDefinition", "storage", spec={"config": config}))
    command = "echo second >/tmp/index.html; exec busybox httpd -f -p 8080 -h /tmp"
    start_pod(lab, "second", command, {"k8s.v1.cni.cncf.io/networks": "storage"})
    for address in ("10.61.0.2", checks.get(lab, "pod", "second")["status"]["podIP"]):
        checks.wait_machine_reaches(lab, "only", f"http://{address}:8080/", ["second"])
    lab.kubectl("delete", "pod", "second")


def use_the_sites_dns(lab: Lab) -> None:
    assert checks.items(lab, "deployments,services,configmaps", "--all-namespaces", "-l", "k8s-app=kube-dns") == []
    lab.kubectl("run", "dns", "--image=lab.local/dns:1", "--labels=app=dns")
    checks.wait_pods(lab, "app=dns", 1, BOOT)
    ports = [{"port": 53, "targetPort": 5300, "protocol": "UDP"}]
    service = {"clusterIP": SITE_DNS, "selector": {"app": "dns"}, "ports": ports}
    checks.apply(lab, resource("v1", "Service", "dns", spec=service))
    start_pod(lab, "client", "exec busybox sleep 1000")
    query = ("exec", "client", "--", "sh", "-c", "busybox nslookup -type=a a.site.example. || true")
    lab.wait(lambda: "10.1.2.3" in lab.kubectl(*query).stdout, 60, "the site's DNS server answers")
