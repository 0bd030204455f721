"""Replace all keys and certificates of a running cluster with one file, under load."""

from __future__ import annotations

import base64
import json
import re
import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from recipes.lab.lab import Lab
from recipes.render.resources import resource
from tests.conftest import Project
from tests.lab import checks, updates, workload
from tests.lab.checks import get
from tests.lab.operators import Operator
from tests.lab.scenario import (
    BOOT,
    Baker,
    Load,
    advised_command,
    etcdctl,
    power_on,
    report,
    stored_writes,
    switched_on,
    writing,
)

pytestmark = pytest.mark.long

AUTHORITIES = [
    f"/etc/kubernetes/pki/{name}-ca.crt" for name in ("kubernetes", "kubelet-serving", "etcd", "front-proxy")
]


@dataclass
class Rotation:
    """The state before the rotation, and the writes during it."""

    kubeconfig: Path
    token: str
    authorities: list[str]
    containers: set[tuple[str, str]]
    load: Load


@pytest.fixture(scope="module")
def lab(bake: Baker, lab_project: Project) -> Iterator[Lab]:
    with switched_on(bake, "stacked") as lab:
        power_on(lab, "control-1", "control-2", "worker-1")
        advised_command(lab.machine("control-1"), "control-3 does not answer")
        page = "start-a-new-cluster-without-one-machine"
        done = dict.fromkeys((1, 2, 4))
        Operator(lab, lab_project).follow(page, by_hand=done, NAME="control-3")
        checks.wait_ready(lab, BOOT, {"worker-1"})
        checks.wait_ready(lab, BOOT, None, power_on(lab, "control-3"))
        checks.wait_installed(lab, BOOT)
        yield lab


@pytest.fixture(scope="module")
def rotation(lab: Lab, lab_project: Project) -> Rotation:
    """Rotate while a client writes like a pod: it reads the CA once, and the token of a real pod once in a minute."""
    secret = resource("v1", "Secret", "lasting", type="kubernetes.io/service-account-token")
    secret["metadata"]["annotations"] = {"kubernetes.io/service-account.name": "default"}
    checks.apply(lab, *workload.web(), secret)
    lab.kubectl("create", "rolebinding", "edit", "--clusterrole=edit", "--serviceaccount=default:default")
    lab.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")
    [pod] = checks.wait_pods(lab, "app=web", 1)
    token = lab.machine("worker-1").run(f"ls /var/lib/kubelet/pods/{pod['metadata']['uid']}/volumes/*/*/token").stdout
    kubeconfig = shutil.copyfile(lab.admin_conf, lab.folder / "old.conf")
    authorities = list(map(lab.machine("control-1").read, AUTHORITIES))
    started = time.monotonic()
    with writing(lab, "worker-1", token.strip()) as load:
        before = Rotation(kubeconfig, lasting_token(lab), authorities, checks.containers(lab), load)
        lab_project.doit("rekey", "control-1", "control-2", "control-3", f"cluster={lab.cluster.file}")
        output = Operator(lab, lab_project).follow("replace-the-clusters-keys")
    report(
        f"{time.monotonic() - started:.0f} s; {len(load.acknowledged)} writes acknowledged, longest gap "
        f"{load.longest:.1f} s, {len(load.failed)} failed: {load.failed[:40]}\n{output[output.find('verifying the') :]}"
    )
    return before


def lasting_token(lab: Lab) -> str:
    return base64.b64decode(get(lab, "secret/lasting")["data"]["token"]).decode()


def is_accepted(lab: Lab, token: str) -> bool:
    review = resource("authentication.k8s.io/v1", "TokenReview", "review", spec={"token": token})
    return lab.kubectl("create", "-f-", "-ojsonpath={.status.authenticated}", stdin=json.dumps(review)).stdout == "true"


def test_each_role_gets_new_cas_although_a_worker_is_off_and_the_file_is_replaced(
    bake: Baker, lab_project: Project
) -> None:
    with switched_on(bake, "roles") as lab:
        checks.wait_ready(lab, BOOT, None, power_on(lab))
        checks.wait_installed(lab, BOOT)
        plane = lab.machine("control-1")
        worker = lab.machine("worker-1")
        cluster = f"cluster={lab.cluster.file}"
        worker.crash()
        lab_project.doit("rekey", "ca", cluster)
        plane.start("nodebake", "update", updates.carry(plane, updates.build(lab, lab_project)), "--yes")
        assert updates.wait_message(plane, "waiting for worker-1 (offline): every Node needs")["round"] == 1
        worker.power_on()
        updates.wait_message(plane, "renewing certificates and tokens on control-1")
        plane.run("nodebake update pause")
        lab_project.doit("admin", "round=2", cluster)
        lab.wait(lambda: checks.api_ready(lab) and updates.progress(plane)["state"] == "halted", BOOT, "it has paused")
        file = updates.carry(plane, updates.build(lab, lab_project))
        assert (
            "The key rotation takes 2 rounds"
            in plane.run(f"nodebake update {file} --yes", timeout=updates.WHOLE).stdout
        )
        check_kubelets_and_metrics(lab)


def test_the_api_has_answered_and_containers_have_kept_running(lab: Lab, rotation: Rotation) -> None:
    load = rotation.load
    assert load.acknowledged <= stored_writes(lab) and len(load.failed) < len(load.acknowledged) / 1000
    assert not [error for _, error in load.failed if re.search("401|CERTIFICATE|ConnectionRefused", error)]
    assert all(pod.startswith("metrics-server") for pod, _ in rotation.containers - checks.containers(lab))


def test_nothing_trusts_the_old_cas(lab: Lab, rotation: Rotation) -> None:
    assert "logged in" in lab.kubectl("get", "--raw=/api", f"--kubeconfig={rotation.kubeconfig}", check=False).stderr
    texts = [lab.kubectl("get", "configmaps,apiservices", "-A", "-l=app!=writer", "-ojson").stdout]
    texts += [machine.run("find /etc -name '*-ca.crt' -exec cat {} +").stdout for machine in lab.machines.values()]
    assert not [pem for pem in rotation.authorities if pem.splitlines()[1] in "".join(texts)]


def check_kubelets_and_metrics(lab: Lab) -> None:
    for node in lab.cluster.kubelets:
        lab.machine(node.name).run("nodebake status")
        assert lab.kubectl("get", f"--raw=/api/v1/nodes/{node.name}/proxy/healthz").stdout == "ok"
    # Kubelets in containers report no memory, so the list is empty. It still needs both certificates to be accepted.
    lab.wait(lambda: get(lab, "nodes.metrics.k8s.io"), 120, "metrics-server answers")
    log = lab.kubectl("logs", "-n=nodebake-metrics", "deployment/metrics-server").stdout
    assert log and "x509" not in log


def test_all_kubelets_and_the_metrics_work_with_the_new_cas(lab: Lab, rotation: Rotation) -> None:
    check_kubelets_and_metrics(lab)


def test_only_new_tokens_are_accepted(lab: Lab, rotation: Rotation) -> None:
    assert is_accepted(lab, lasting_token(lab)) and not is_accepted(lab, rotation.token)
    for machine in lab.machines.values():
        tokens = machine.run("find /var/lib/kubelet/pods -type l -name token -exec awk 1 {} +").stdout.split()
        assert all(is_accepted(lab, token) for token in tokens)


def test_the_new_key_encrypts_all_secrets(lab: Lab, rotation: Rotation) -> None:
    keys = etcdctl(lab.machine("control-1"), "get --prefix /registry/secrets/ | grep -ao 'secretbox:v1:[^:]*'")
    assert set(keys.split()) == {"secretbox:v1:baked-2"}
    assert get(lab, "secret/kept")["data"] == {"key": "dmFsdWU="}


def test_the_same_file_does_not_bring_the_old_keys_back(lab: Lab, rotation: Rotation) -> None:
    plane = lab.machine("control-1")
    updates.assert_refused(plane, "rollback", "already signs with the new keys")
    output = plane.run("nodebake update /root/update.iso --yes", timeout=BOOT).stdout
    assert f"unchanged: {', '.join(lab.machines)}" in output and "round" not in output


def test_a_new_iso_and_an_older_backup_work(lab: Lab, rotation: Rotation) -> None:
    lab.machine("control-3").crash()
    lab.reinstall("control-3").power_on()
    checks.wait_installed(lab, BOOT)
    lab.machine("control-1").run(
        "nodebake restore --replace $(ls /var/lib/nodebake-backups/*.age | head -1)", timeout=BOOT
    )
    assert lab.wait(lambda: get(lab, "secret/kept"), BOOT, "the API answers")["data"] == {"key": "dmFsdWU="}
    assert lasting_token(lab) == rotation.token
