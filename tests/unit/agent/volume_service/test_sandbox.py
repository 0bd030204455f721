"""The sandbox of restic, with a shell in its place."""

import json
import os
import subprocess
import sys

import pytest

from nodebake.agent.volume_service import sandbox

pytestmark = [pytest.mark.slow, pytest.mark.needs("root")]


def command(script):
    mounts = [(place, place, False) for place in ("/usr", "/lib", "/lib64") if os.path.lexists(place)]
    return [sys.executable, "-BIS", sandbox.__file__, json.dumps(mounts), "[]", "/usr/bin/sh", "-c", script]


def test_a_program_has_its_own_namespaces_and_keeps_its_exit_code(tmp_path):
    result = subprocess.run(command("echo $$ /e* /u*; exit 3"), capture_output=True, text=True, cwd=tmp_path)
    assert (result.returncode, result.stdout) == (3, "1 /e* /usr\n")


def test_a_killed_sandbox_ends_its_program():
    with subprocess.Popen(command("echo; exec /usr/bin/sleep 60"), stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        process.kill()
        process.communicate(timeout=20)  # the program has the pipe open for as long as it runs
