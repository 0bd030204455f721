"""The settings of the operating system, on a running machine."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from recipes.clusterfile import validation
from recipes.lab.lab import Lab
from tests.lab import trunk_port
from tests.lab.checks import get
from tests.lab.scenario import BOOT, Baker, install, switched_on, wait_healthy
from tests.lab.updates import WHOLE, build, carry
from tests.lab.virtual import VirtualMachine, access, virtual
from tests.support.certificates import private_ca


def test_updates_add_and_remove_settings_and_accounts(bake: Baker) -> None:
    """The container has no netplan, so it refuses a change of the network."""
    file = bake.write("single")
    plain = file.read_text()
    bake.run("single")
    (file.parent / "issue").write_text("from the cluster file\n")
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
        text = plain.replace(access(), f'{access()}  - {{name: leaver, sshAuthorizedKeys: ["{key}"]}}\n')
        update(
            text.replace("    storage:", '    labels: {rack: a}\n    taints: ["own:PreferNoSchedule"]\n    storage:'),
            "files: [{path: /etc/issue, source: issue}]",
            "sysctls: {net.ipv4.tcp_fin_timeout: 47}",
            f"trustedCAs: [{authority.name}]",
        )
        changed = {"file": "from the cluster file\n", "sysctl": "47\n", "ca": True, "login": "0\n"}
        lab.wait(lambda: state() == {**changed, "label": "a", "taints": ["own"]}, 60, "the settings are in effect")
        update(plain)
        lab.wait(lambda: state() == before, 60, "the settings and the account are removed")

        iso = build(lab, bake.project, "machineNetwork: {subnet: 192.168.10.0/24, search: [example.internal]}")
        refused = machine.run(f"nodebake update {carry(machine, iso)} --yes", check=False, timeout=WHOLE)
        assert refused.returncode != 0 and "cannot change the network" in refused.stdout + refused.stderr


class MachineOnTrunks(VirtualMachine):
    """The worker of bonded.yaml, whose ports of the switch accept only tagged frames."""

    def _connect(self, number: int, port: str) -> str:
        udp_port = 4000 + 2 * number
        vlans = ("20=192.168.10.0/24", "30=10.30.0.0/24")
        self._namespaces.start([sys.executable, "-I", trunk_port.__file__, port, str(udp_port), *vlans])
        return f"socket,udp=127.0.0.1:{udp_port},localaddr=127.0.0.1:{udp_port + 1}"


def bonded_lab(bake: Baker) -> Lab:
    """Return a lab whose switch knows the worker's cards and addresses, but neither its bond nor its VLANs."""
    project = bake("bonded")
    cluster = validation.load(project.clusters / "bonded.yaml", now=datetime.now(UTC))
    plane, node = cluster.nodes
    addresses = node.network.addresses + node.extra_networks[0].addresses
    network = node.network._replace(bond=None, vlan=None, addresses=addresses)
    untagged = replace(cluster, nodes=(plane, node._replace(network=network, extra_networks=())))
    return Lab(project.root / "build/bonded", untagged)


@pytest.mark.vm
def test_a_bond_with_vlans_boots_and_an_update_changes_the_network(bake: Baker, tmp_path: Path) -> None:
    with bonded_lab(bake) as lab:
        plane = lab.machine("control-1")
        lab.machine("worker-1", MachineOnTrunks)
        machine = virtual(lab, "worker-1")
        disk = tmp_path / "data.raw"
        disk.touch()
        os.truncate(disk, 64 << 20)
        machine.disks.append(disk)
        install(lab)
        assert machine.read("/sys/class/net/bond0/bonding/slaves").split() in (["nic0", "nic1"], ["nic1", "nic0"])
        assert "192.168.10.21/24" in machine.run("ip address show vlan20").stdout
        machine.run("bash", "-c", "</dev/tcp/10.30.0.254/9 2>&1; ip neighbour show dev vlan30 | grep lladdr")
        assert machine.run("findmnt -n -o SOURCE /srv/data").stdout == "/dev/vdb\n"

        text = lab.cluster.file.read_text()

        def apply(setting: str) -> str:
            """Update the cluster with another setting of the worker. Return the errors of the command."""
            lab.cluster.file.write_text(text.replace("    vlan: 20\n", f"    vlan: 20\n    {setting}\n"))
            command = f"nodebake update {carry(plane, build(lab, bake.project))} --yes --canary=10"
            result = plane.run(command, check=False, timeout=WHOLE)
            return result.stdout + result.stderr if result.returncode else ""

        assert apply("nameservers: [192.168.10.2]") == ""
        assert "192.168.10.2" in machine.run("resolvectl dns vlan20").stdout
        assert "worker-1" in apply("gateway: 192.168.10.1"), "nothing has this address"
        assert "the gateway 192.168.10.1 does not answer" in machine.journal
        machine.wait(lambda: not machine.run("ip route show default").stdout, BOOT, "the old routes are back")
        assert "192.168.10.2" in machine.run("resolvectl dns vlan20").stdout
        wait_healthy(machine)
