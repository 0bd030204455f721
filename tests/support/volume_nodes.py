"""Run the programs of volumes' nodes on this host, with the real restic in its real sandbox. This needs root.

There is no kubelet and no systemd. All nodes share the control plane's directory, so a volume with the path /srv/a is
at system.path("/srv/a"). A backup command runs on this host.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import IO

lazy import pytest

from nodebake.agent.cli.main import main
from nodebake.agent.host.system import System
from nodebake.agent.volumes import backup_command, clone_finder, confined, copier, entrance, filler, node, on_node
from nodebake.agent.volumes.program import Program
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

_ROOT = Path(__file__).parents[2]


def install(
    monkeypatch: pytest.MonkeyPatch,
    root: Path,
    programs: Mapping[str, str],
    *,
    pods: bool = False,
    relay: bool = False,
    prelude: str = "",
) -> None:
    """Let this process order copies and restores.

    Args:
        root: System.root of the control plane.
        programs: The result of backup_programs.unpack().
        pods: Create the Jobs for other nodes than the control plane. The test must then start their pods.
        relay: Other nodes connect to the content service, which the test must run.
        prelude: Python code that runs in each program of a node, for example to shorten a limit.
    """
    system = System(root)
    for directory in (paths.GATEWAYS, paths.RESTIC_CACHES, paths.VOLUME_RUNTIME):
        system.path(directory).mkdir(parents=True, exist_ok=True)
    start = f"import sys; sys.path.append({str(_ROOT)!r}); from {__name__} import _main; _main()"
    program = (sys.executable, "-c", start, str(root), programs["restic"], prelude)
    monkeypatch.setattr(node, "this_machine", lambda: system)
    monkeypatch.setattr(node, "SYSTEMD_RUN", program)
    monkeypatch.setattr(node, "KUBECTL", program)
    if not pods:
        monkeypatch.setattr(
            node, "started", lambda _, name, words, *stop: nullcontext([*program, paths.NODEBAKE, *words])
        )
    if not relay:
        monkeypatch.setattr(entrance, "_address_for", lambda *_: "")


def running(container: str = "main") -> Json:
    """Return the status of a pod whose container can run a backup command. The pod also needs spec.nodeName."""
    status = {"name": container, "image": "none", "imageID": "", "ready": True, "restartCount": 0}
    status |= {"containerID": f"containerd://{'0' * 64}", "state": {"running": {}}}
    return {"phase": "Running", "containerStatuses": [status]}


@contextmanager
def _output_on_this_host(container_id: str, words: Sequence[str]) -> Iterator[IO[bytes]]:
    with closing(Program(words)) as command:
        try:
            yield command.output
        except AgentError:
            if not (backup_command._has_ended(command.output) and command.wait()):
                raise
        if code := command.wait():
            raise AgentError(f"the command has failed: {command.last_errors() or f'exit code {code}'}")


def _main() -> None:
    root, restic, prelude = sys.argv[1:4]
    for module in (clone_finder, copier, filler, on_node):
        vars(module)["System"] = lambda: System(Path(root))
    vars(confined)["program"] = lambda _: Path(restic)
    vars(backup_command)["output"] = _output_on_this_host
    exec(prelude)  # noqa: S102
    sys.exit(main([word.replace("$$", "$") for word in sys.argv[sys.argv.index(paths.NODEBAKE) + 1 :]]))
