"""Find the primary in the data directories of a real PostgreSQL."""

import shutil
import subprocess
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.restore.application import postgres
from nodebake.agent.volume_service import holds
from nodebake.agent.volumes.directory import LocalVolume
from tests.support.needs import unavailable

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)


@pytest.mark.slow
@pytest.mark.needs("root")
def test_the_promoted_instance_wins_over_a_former_primary_and_a_replica(monkeypatch):
    if PROGRAMS is None:
        unavailable("initdb not found: apt install postgresql")

    def run(program, instance, *arguments):
        command = [PROGRAMS / program, "-D", f"{folder}/{instance}/pgdata", *arguments]
        subprocess.run(command, check=True, user="nobody", cwd="/", stdout=subprocess.DEVNULL)

    def duplicate_as_replica(source, copy):
        subprocess.run(["cp", "-a", f"{folder}/{source}", f"{folder}/{copy}"], check=True)
        Path(folder, copy, "pgdata/standby.signal").touch()

    with tempfile.TemporaryDirectory() as folder:  # other users cannot enter tmp_path
        shutil.chown(folder, "nobody")
        run("initdb", "db-1", "--no-sync", "--auth=trust")
        duplicate_as_replica("db-1", "db-2")
        run("pg_ctl", "db-2", "start", "-o", f"-k {folder} -h ''")
        try:
            run("pg_ctl", "db-2", "promote")
        finally:
            run("pg_ctl", "db-2", "stop")
        duplicate_as_replica("db-2", "db-3")

        def claim(_, path):
            name = path.rpartition("/")[2]
            metadata = {"name": name, "namespace": "shop", "labels": {"cnpg.io/instanceName": name}}
            return {"metadata": metadata, "spec": {"volumeName": name}, "status": {"phase": "Bound"}}

        def peek(_, claim, files):
            return holds.peek(System(Path(folder)), LocalVolume("", "", f"/{claim['metadata']['name']}", 0), files)

        monkeypatch.setattr(postgres, "get_object", claim)
        monkeypatch.setattr(postgres, "LocalVolume", Mock())
        monkeypatch.setattr(postgres, "is_ready", Mock())
        monkeypatch.setattr(postgres.restore, "peek", peek)
        api = Mock()
        status = postgres.appoint_primary(api, ["shop/db-1", "shop/db-3", "shop/db-2"])
    assert status == {"currentPrimary": "db-2", "targetPrimary": "db-2", "timelineID": 2}
    assert [call.args[2]["metadata"]["labels"]["role"] for call in api.call.mock_calls] == [
        "replica",
        "replica",
        "primary",
    ]
