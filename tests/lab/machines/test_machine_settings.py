"""The settings of the operating system, on a running machine."""

from tests.lab.harness.checks import get
from tests.lab.harness.scenario import Baker, install, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, build, carry
from tests.lab.harness.virtual import access
from tests.support.security.certificates import private_ca


def test_updates_add_and_remove_settings_and_accounts(bake: Baker) -> None:
    """The container does not use netplan, so it refuses a change of the network."""
    file = bake.write("single")
    plain = file.read_text()
    bake.run("single")
    (file.parent / "issue").write_text("from the cluster file\n")
    (file.parent / "proxy").write_text("[Manager]\nDefaultEnvironment=HTTPS_PROXY=http://127.0.0.1:1\n")
    authority, _ = private_ca(file.parent, "corp.example.internal")
    with switched_on(bake, "single") as lab:
        install(lab)
        machine = lab.machine("only")
        machine.run("ssh-keygen -q -t ed25519 -N '' -f /root/leaver")
        key = machine.read("/root/leaver.pub").strip()

        def update(text: str, *lines: str) -> None:
            file.write_text(text)
            machine.run(f"nodebake update {carry(machine, build(lab, bake.project, *lines))} --yes", timeout=WHOLE)
            wait_healthy(machine)

        def state() -> dict[str, object]:
            node = get(lab, "node", "only")
            login = "ssh -i /root/leaver -oBatchMode=yes -oStrictHostKeyChecking=no leaver@127.0.0.1 sudo -n id -u"
            return {
                "file": machine.read("/etc/issue"),
                "sysctl": machine.run("cat /proc/sys/net/ipv4/tcp_fin_timeout").stdout,
                "ca": authority.read_text() in machine.read("/etc/ssl/certs/ca-certificates.crt"),
                "login": machine.run(login, check=False).stdout,
                "label": node["metadata"]["labels"].get("rack"),
                "taints": [taint["key"] for taint in node["spec"].get("taints", []) if "/" not in taint["key"]],
            }

        before = state()
        text = plain.replace(access(), f'{access()}    - {{name: leaver, sshAuthorizedKeys: ["{key}"]}}\n')
        update(
            text.replace("    storage:", '    labels: {rack: a}\n    taints: ["own:PreferNoSchedule"]\n    storage:'),
            "operatingSystem: {files: [{path: /etc/issue, source: issue},"
            " {path: /etc/systemd/system.conf.d/p.conf, source: proxy}]}",
            "operatingSystem: {sysctls: {net.ipv4.tcp_fin_timeout: 47}}",
            f"operatingSystem: {{trustedCAs: [{authority.name}]}}",
        )
        changed = {"file": "from the cluster file\n", "sysctl": "47\n", "ca": True, "login": "0\n"}
        lab.wait(lambda: state() == {**changed, "label": "a", "taints": ["own"]}, 60, "the settings are in effect")
        environment = "/proc/$(systemctl show --property=MainPID --value containerd)/environ"
        machine.run(f"grep -z ^HTTPS_PROXY= {environment} && grep -z ^NO_PROXY= {environment}")
        lab.kubectl("get", "--raw", "/api/v1/nodes/only/proxy/healthz")
        machine.run(": >/etc/ssl/certs/ca-certificates.crt && systemctl start update-ca-certificates")
        assert state()["ca"], "each boot must write the bundle again, with the public CAs of its image"
        update(plain)
        lab.wait(lambda: state() == before, 60, "the settings and the account are removed")

        bundle = build(lab, bake.project, "machineNetwork: {subnet: 192.168.10.0/24, search: [example.internal]}")
        refused = machine.run(f"nodebake update {carry(machine, bundle)} --yes", check=False, timeout=WHOLE)
        assert refused.returncode != 0 and "cannot change the network" in refused.stdout + refused.stderr
