"""The rules for the kubelet's managers need no program. An integration test gives the same cases to the kubelet."""

from pathlib import Path

import pytest

from nodebake.builder.checks import settings
from nodebake.builder.util.errors import BakeErrors
from tests.support.builder.cluster_files import cluster, load, node
from tests.support.kubernetes.manager_settings import ACCEPTED, REFUSED, STATIC_MEMORY


def check(folder: Path, *lines: str) -> None:
    settings.check(load(folder, cluster(*lines)), {}, folder)


@pytest.mark.parametrize("fields", ACCEPTED)
def test_valid_settings_pass(tmp_path: Path, fields: str) -> None:
    check(tmp_path, f"kubelet: {{config: {{{fields}}}}}")


@pytest.mark.parametrize(("fields", "expected"), [(fields, message) for fields, message, _ in REFUSED])
def test_a_mistake_gets_one_error(tmp_path: Path, fields: str, expected: str) -> None:
    with pytest.raises(BakeErrors) as caught:
        check(tmp_path, f"kubelet: {{config: {{{fields}}}}}")
    [error] = caught.value.errors
    assert "c.yaml:8:" in str(error) and expected in str(error)


def test_the_settings_of_a_node_count_together_with_those_of_the_cluster(tmp_path: Path) -> None:
    shared = f"kubelet: {{config: {{{STATIC_MEMORY % '712Mi'}}}}}"
    with pytest.raises(BakeErrors, match="a total of 1480Mi"):
        check(tmp_path, node("kubelet: {config: {kubeReserved: {memory: 1Gi}}}"), shared)
