"""Test `doit rekey`: renew certificates of a running cluster, and the token of a machine that is not installed yet."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from recipes.lab.lab import Lab
from recipes.lab.machine import Machine
from tests.conftest import Project
from tests.lab import checks
from tests.lab.checks import get, items, wait_ready
from tests.lab.scenario import BOOT, Baker, power_on, report, stored_writes, switched_on, writing

PLANES = ("control-1", "control-2", "control-3")
UNUSED = "worker-3"  # never switched on
FILES = ("/etc/kubernetes/pki/kube-apiserver.crt", "/etc/etcd/pki/server.crt", "/etc/etcd/pki/peer.crt")
PORTS = (6443, 2379, 2380)
PROGRAM = "/opt/nodebake/current/bin/kube-apiserver"


@pytest.fixture(scope="module")
def project(bake: Baker) -> Project:
    return bake("ha")


@pytest.fixture(scope="module")
def lab(bake: Baker) -> Iterator[Lab]:
    """A cluster with five installed machines. The sixth has never been switched on."""
    with switched_on(bake, "ha") as lab:
        names = {name for name in lab.machines if name != UNUSED}
        power_on(lab, *sorted(names))
        wait_ready(lab, BOOT, names)
        for name in sorted(names):
            checks.wait_machine_installed(lab.machine(name), BOOT)
        yield lab


def serials(machine: Machine) -> list[str]:
    """Return the serial numbers of a machine's certificates. Assert that its daemons use the ones on the disk."""
    on_disk = [machine.run(f"openssl x509 -noout -serial -in {file}").stdout.strip() for file in FILES]
    client = f"openssl s_client -cert {FILES[2]} -key {FILES[2].removesuffix('crt')}key -connect {machine.node.address}"
    served = [
        machine.run(f"{client}:{port} </dev/null 2>/dev/null | openssl x509 -noout -serial").stdout for port in PORTS
    ]
    assert [serial.strip() for serial in served] == on_disk
    return on_disk


def renew(machine: Machine, renewal: Path) -> None:
    machine.run("mkdir -p -m 700 /root/renewal")
    shutil.copyfile(renewal, f"/proc/{machine.pid}/root/root/renewal/node.tar")
    output = machine.run("nodebake", "apply", "/root/renewal", timeout=BOOT).stdout
    assert "journalctl" in output and machine.run("ls /root/renewal").stdout == ""


def tokens(lab: Lab) -> dict[str, str]:
    """Return the ID of the bootstrap token in the cluster for each machine that has one."""
    secrets = items(lab, "secrets", "-n", "kube-system", "--field-selector=type=bootstrap.kubernetes.io/token")
    return {
        secret["metadata"]["labels"]["nodebake.local/machine"]: secret["metadata"]["name"].removeprefix(
            "bootstrap-token-"
        )
        for secret in secrets
    }


@pytest.mark.long
def test_rekey_renews_certificates_without_downtime_and_replaces_unused_tokens(lab: Lab, project: Project) -> None:
    cluster = "cluster=recipes/clusters/ha.yaml"
    build = project.root / "build" / "ha"
    lab.wait(lambda: set(tokens(lab)) == {UNUSED}, 120, "the tokens of installed machines are deleted")
    old = tokens(lab)[UNUSED]
    before = {name: serials(lab.machine(name)) for name in PLANES}
    programs = {name: lab.machine(name).run(f"stat -L -c %i {PROGRAM}").stdout for name in PLANES}
    generation = int(get(lab, "cm", "nodebake-inventory", "-n", "kube-system")["data"]["generation"])
    containers = checks.containers(lab)

    output = project.doit("rekey", UNUSED, *PLANES, cluster).stdout
    new = re.search(rf"Secret bootstrap-token-(\w+): is created, unless {UNUSED} is a Node already", output)
    assert new is not None and f"Secret bootstrap-token-{old}: is deleted" in output, output
    project.doit(*(f"certs:{name}" for name in PLANES), f"node:{UNUSED}", cluster)
    sizes = {(build / "certs" / f"{name}.tar").stat().st_size for name in PLANES}
    assert max(sizes) < 100_000
    with writing(lab, "worker-1") as load:
        time.sleep(3)
        for name in PLANES:
            started = time.monotonic()
            renew(lab.machine(name), build / "certs" / f"{name}.tar")
            report(f"{name} renewed in {time.monotonic() - started:.1f} s")
        time.sleep(3)
    report(
        f"{max(sizes)} bytes; {len(load.acknowledged)} writes acknowledged, at most {load.longest:.1f} s between two,"
        f" {len(load.failed)} failed: {load.failed}"
    )
    assert load.acknowledged <= stored_writes(lab), "an acknowledged write is gone"
    assert len(load.failed) <= 2 * len(PLANES), "each renewal may interrupt only the open connection"
    lab.kubectl("delete", "cm", "-l", "app=writer", "--wait=false")
    for name in PLANES:
        machine = lab.machine(name)
        assert not set(serials(machine)) & set(before[name])
        assert machine.run(f"stat -L -c %i {PROGRAM}").stdout == programs[name], "a renewal must not change the payload"
    assert checks.containers(lab) == containers, "a renewal must not restart containers"
    published = get(lab, "cm", "nodebake-inventory", "-n", "kube-system")["data"]["generation"]
    assert int(published) == generation + 1

    # The token of the unused machine was replaced.
    lab.wait(lambda: tokens(lab) == {UNUSED: new[1]}, 60, "the new token has replaced the old one")
