"""The JSON output and the exit codes of `doit validate` and `doit info`, for a cluster that is not built."""

from pathlib import Path

import pytest

from tests.conftest import copy_project
from tests.support.builder.build_host import FILE
from tests.support.builder.doit_runs import BuildHost


@pytest.fixture
def host(tmp_path: Path) -> BuildHost:
    host = BuildHost(copy_project(tmp_path), "site")
    host.file.write_text(FILE)
    return host


@pytest.mark.slow
def test_a_valid_cluster_file_passes_and_gets_no_store_and_no_lock_file(host: BuildHost) -> None:
    code, document = host.json("validate")
    assert (code, document["errors"]) == (0, [])
    assert {check["status"] for check in document["checks"]} == {"passed"}
    assert [path.name for path in host.file.parent.glob("*site*")] == ["site.yaml"]


@pytest.mark.slow
def test_an_invalid_cluster_file_is_reported_as_json(host: BuildHost) -> None:
    host.file.write_text(f"{FILE}maxPod: 90\n")
    code, document = host.json("validate")
    [error] = document["errors"]
    assert (code, error["where"], error["line"], error["column"]) == (3, str(host.file), 7, 1)
    assert "maxPod" in error["problem"] and "Did you mean kubelet.maxPods?" in error["remedy"]


@pytest.mark.slow
def test_info_describes_a_machine_without_keys(host: BuildHost) -> None:
    code, document = host.json("info", "control-1")
    [machine] = document["machines"]
    assert (code, document["name"], document["id"], document["generation"]) == (0, "ha", None, None)
    assert (machine["addresses"], machine["seed"], machine["certificates"]) == (["192.168.10.11"], None, None)


@pytest.mark.slow
def test_validate_ignores_a_key_in_the_home_of_an_unknown_user(host: BuildHost) -> None:
    code, document = host.json("validate", "key=~.config/store.key")
    assert (code, document["errors"]) == (0, [])


@pytest.mark.slow
def test_validate_after_a_task_is_not_called_a_typing_mistake(host: BuildHost) -> None:
    output = host.doit("schema", "validate", fails=True)
    assert "run doit validate by itself" in output
    assert "Did you mean" not in output
