"""Test `doit diff` and `doit update` with the sample cluster."""

from __future__ import annotations

import shutil
import tarfile
from itertools import pairwise

from recipes.agent.update.bundle import Bundle
from tests.conftest import Project


def test_diff_names_machines_and_files_and_changes_no_secret(rebaking: Project) -> None:
    file = rebaking.clusters / "ha.yaml"
    store = rebaking.clusters / "ha.yaml.secrets"
    assert rebaking.doit("diff").stdout == "No machine changes.\n"
    earlier = shutil.copy(file, file.with_name("earlier.yaml"))
    record = (store / "cluster.json").read_bytes()
    file.write_text(file.read_text() + "denied: [worker-3]\nadmins: [alice]\n")
    output = rebaking.doit("diff").stdout
    assert output.startswith("control-1, control-2, control-3:\n  + /etc/kubernetes/authorization.yaml\n")
    assert "payload: the same" in output and "drain: no" in output and "Unchanged: worker-1, worker-2" in output
    assert rebaking.doit("diff", str(earlier)).stdout == output
    assert (store / "cluster.json").read_bytes() == record


def test_diff_says_that_the_load_balancer_restarts_only_with_a_new_payload(rebaking: Project) -> None:
    file = rebaking.clusters / "ha.yaml"
    file.write_text(file.read_text().replace("52:54:00:00:10:15", "52:54:00:00:99:15"))
    output = rebaking.doit("diff").stdout
    assert "worker-1:" in output and "kube-proxy" in output and "api-balancer" not in output
    file.write_text(file.read_text() + "maxPods: 90\n")
    assert "restarts: api-balancer" in rebaking.doit("diff").stdout


def test_an_update_has_only_the_payloads_that_the_one_before_lacked(rebaking: Project) -> None:
    def payloads(*words: str) -> list[str]:
        rebaking.doit("update", *words)
        with tarfile.open(rebaking.root / "build/ha/update.tar") as tar:
            return sorted(tar.getnames()[2:])

    both = ["control-plane-amd64.img", "worker-amd64.img"]
    assert payloads() == payloads() == both
    rebaking.doit("rekey", "control-1")
    assert payloads() == []
    assert payloads("include=all") == both


def test_an_update_has_the_rounds_that_the_one_before_lacked(rebaking: Project) -> None:
    def rounds(*words: str) -> list[int]:
        rebaking.doit("update", *words)
        with (rebaking.root / "build/ha/update.iso").open("rb") as file:
            manifests = Bundle(file, rebaking.clusters / "ha.yaml.secrets/signing.pub").rounds().values()
        assert all(before.generation.number < after.generation.number for before, after in pairwise(manifests))
        return [manifest.keys.number for manifest in manifests]

    kubeconfig = rebaking.root / "build/ha/admin.conf"
    before = kubeconfig.read_bytes()
    rebaking.doit("rekey", "ca")
    assert rounds() == rounds() == [1, 2, 3]
    assert kubeconfig.read_bytes() != before
    rebaking.doit("admin", "round=0")
    assert kubeconfig.read_bytes() == before
    rebaking.doit("rekey", "encryption")
    assert rounds() == [4, 5, 6]
    assert rounds("include=all") == [1, 2, 3, 4, 5, 6]
