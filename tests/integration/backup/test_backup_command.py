"""A backup command in a real container of runc, with readers that are slow or give up."""

import json
import os
import shutil
import subprocess
import time

import pytest

from nodebake.agent.host.system import System
from nodebake.agent.volume_service import backup_command
from nodebake.agent.volume_service.containers import BUNDLES
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from tests.support.backup.local_volumes import wait

pytestmark = pytest.mark.needs("root")


class Container:
    """A container with this host's programs, laid out as containerd does it."""

    def __init__(self, system, program):
        self.system = system
        self.name = os.urandom(32).hex()
        self.runc = [system.path(f"{paths.PROGRAMS}/runc"), f"--root={system.path('/run/containerd/runc/k8s.io')}"]
        self.runc[0].parent.mkdir(parents=True)
        shutil.copyfile(program, self.runc[0]).chmod(0o755)
        bundle = system.path(BUNDLES) / self.name
        (bundle / "rootfs").mkdir(parents=True)
        self.run("spec", f"--bundle={bundle}")
        config = json.loads((bundle / "config.json").read_text())
        config["process"].update(args=["sleep", "600"], terminal=False, user={"uid": 7, "gid": 8})
        config["process"]["env"].append("PASSWORD=secret")
        for name in filter(os.path.exists, ("/usr", "/bin", "/lib", "/lib64")):
            config["mounts"].append({"destination": name, "source": name, "options": ["bind", "ro"]})
        (bundle / "config.json").write_text(json.dumps(config))
        self.run("run", "--detach", f"--bundle={bundle}", self.name)

    def run(self, *words):
        with self.system.path("runc.log").open("a") as log:
            done = subprocess.run([*self.runc, *words], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        assert done.returncode == 0, self.system.path("runc.log").read_text()

    def output(self, script):
        return backup_command.output(f"containerd://{self.name}", ["sh", "-c", script], self.system)

    def processes(self):
        """Return the command lines of the processes that have not ended."""
        with self.output("cat /proc/[0-9]*/cmdline 2>/dev/null; true") as pipe:
            return pipe.read().decode()


@pytest.fixture(scope="module")
def container(binaries, module_path):
    container = Container(System(module_path), binaries / "runc")
    yield container
    container.run("delete", "--force", container.name)


def test_a_slow_reader_gets_every_byte(container):
    with container.output("head -c 150000 /dev/zero") as pipe:
        size = len(pipe.read(30000))
        time.sleep(4)  # the command ends, because the pipes hold the rest. containerd would wait two seconds
        size += len(pipe.read())
    assert size == 150000


def test_the_command_has_the_containers_user_and_environment(container):
    with container.output("id -u; echo $PASSWORD") as pipe:
        assert pipe.read() == b"7\nsecret\n"


def test_a_failed_command_gives_its_reason_also_if_the_reader_fails(container):
    with (
        pytest.raises(AgentError, match="the command has failed: no database"),
        container.output("echo no database >&2; exit 3") as pipe,
    ):
        pipe.read()
    with pytest.raises(AgentError, match="exit code 3"), container.output("exit 3") as pipe:
        pipe.read()
        raise EOFError


def test_a_reader_that_gives_up_ends_the_command_and_its_children(container):
    with pytest.raises(TimeoutError), container.output("trap '' TERM; sleep 4321 & echo; wait") as pipe:
        pipe.readline()
        raise TimeoutError
    wait(lambda: "4321" not in container.processes())


def test_an_ended_container_is_named(container):
    with pytest.raises(AgentError, match="does not run"), backup_command.output("0" * 64, ["true"], container.system):
        pass
