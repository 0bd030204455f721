"""Decide how a claim is copied."""

import time

import pytest

from nodebake.protocol.backups import claims
from nodebake.protocol.backups.claims import Command, Method
from nodebake.protocol.types import Json

CLAIM: Json = {"metadata": {"name": "data", "namespace": "shop"}}


def pod(command: str = "dump 'a b'", path: str = "/data", phase: str = "Running", **mount: object) -> Json:
    mounts = [{"name": "own", "mountPath": "/data", **mount}, {"name": "other", "mountPath": "/data/cache"}]
    return {
        "metadata": {"name": phase.lower(), "annotations": {claims.COMMAND: command, claims.PATH: path}},
        "spec": {
            "containers": [{"name": "sidecar"}, {"name": "main", "volumeMounts": mounts}],
            "volumes": [{"name": "own", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "other"}],
        },
        "status": {"phase": phase},
    }


def cover(*pods: Json, claim: Json = CLAIM, is_local: bool = True, has_target: bool = True) -> claims.Coverage:
    return claims.coverage(claim, pods, is_local=is_local, has_target=has_target)


@pytest.mark.parametrize(
    ("path", "sub_path", "directory"), [("/data", "", ""), ("/data/pg/", "", "pg"), ("/data/pg", "a/b", "a/b/pg")]
)
def test_the_path_selects_the_container_and_the_directory(path: str, sub_path: str, directory: str) -> None:
    coverage = cover(pod(path=path, subPath=sub_path), is_local=False)
    assert coverage.command == Command("running", "main", ("dump", "a b"), directory)


@pytest.mark.parametrize(
    "invalid",
    [
        *(pod(command=command) for command in (" ", "'", "a\0b", "x" * 4097)),
        *(pod(path=path) for path in ("", "data", "/database", "/data/../etc", "/data/cache/x", "/data/\n")),
        pod(path=f"/data/{'x' * 256}"),
        pod(subPathExpr="$(NAME)"),
    ],
)
def test_an_unusable_command_is_named(invalid: Json) -> None:
    assert cover(invalid).method == Method.FILES
    assert cover(invalid, is_local=False).method == Method.NONE
    assert (
        cover(invalid).ignored == f"the backup command of the pod running is ignored: {claims.command_fault(invalid)}"
    )


def test_an_empty_command_and_that_of_an_ended_pod_do_not_count() -> None:
    assert cover(pod(command=""), pod(phase="Succeeded")) == claims.Coverage(Method.FILES)


def test_a_starting_pod_keeps_its_command_unless_another_runs() -> None:
    assert cover(pod(phase="Pending")).method == Method.COMMAND
    assert cover(pod(phase="Pending"), pod()) == cover(pod())


def test_without_a_target_only_claims_that_want_a_backup_are_unprotected() -> None:
    assert cover(pod(), has_target=False) == claims.Coverage(Method.NONE, "the cluster has no backup target")
    opted_out = {"metadata": {"name": "data", "annotations": {claims.ENABLED: "false"}}}
    assert cover(claim=opted_out, has_target=False).method == Method.OPTED_OUT


def test_only_writable_mounts_make_a_writer() -> None:
    read_only_volume = pod()
    read_only_volume["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = True
    initializing = pod()
    initializing["spec"]["initContainers"] = initializing["spec"].pop("containers")
    assert claims.writers(CLAIM, [pod(readOnly=True), read_only_volume, pod(), initializing]) == [pod(), initializing]
    assert claims.writers({"metadata": {"name": "unrelated"}}, [pod()]) == []


@pytest.mark.parametrize(
    ("mount", "is_left_out"),
    [
        ({"subPath": "uploads"}, True),
        ({"subPath": "db2"}, True),
        ({"subPath": "uploads", "readOnly": True}, False),
        ({"subPath": "./db/log"}, False),
        ({}, False),
    ],
)
def test_a_directory_that_the_command_leaves_out_is_reported(mount: Json, is_left_out: bool) -> None:
    coverage = cover(pod(subPath="db"), pod(command="", **mount))
    assert coverage.method == Method.COMMAND and bool(coverage.reason) == is_left_out


def test_a_huge_pod_delays_neither_status_nor_an_update() -> None:
    huge = pod(path="/x" * 250)
    huge["spec"]["volumes"] *= 2000
    huge["spec"]["containers"] = [{"name": "main", "volumeMounts": [{"name": "own", "mountPath": "/"}]}] * 2000
    started = time.process_time()
    assert cover(huge, pod(command="x" * 250_000), pod(path="/x" * 100_000)).method == Method.FILES
    assert time.process_time() - started < 0.5
