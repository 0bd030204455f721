"""Run the programs of volumes' nodes on this host, with the real restic in its real sandbox. This needs root.

There is no kubelet and no systemd. All nodes share the control plane's directory, so a volume with the path /srv/a is
at system.path("/srv/a"). A backup command runs on this host.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import IO

lazy import pytest

from nodebake.agent.backup import node_launcher
from nodebake.agent.cli.main import main
from nodebake.agent.host.system import System
from nodebake.agent.volume_service import backup_command, sandboxed_restic, volume_to_target
from nodebake.agent.volume_service import main as service
from nodebake.agent.volumes import tunnel
from nodebake.agent.volumes.program import Program
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

_ROOT = Path(__file__).parents[3]


def install(
    monkeypatch: pytest.MonkeyPatch,
    root: Path,
    programs: Mapping[str, str],
    *,
    pods: bool = False,
    relay: bool = False,
    prelude: str = "",
    checkout: Path = _ROOT,
) -> None:
    """Let this process order copies and restores.

    Args:
        root: System.root of the control plane.
        programs: The result of backup_programs.unpack().
        pods: Create the Jobs for other nodes than the control plane. The test must then start their pods.
        relay: Other nodes connect to the content service, which the test must run.
        prelude: Python code that runs in each program of a node, for example to shorten a limit.
        checkout: The source tree of the Nodebake that the nodes run.
    """
    system = System(root)
    for directory in (paths.GATEWAYS, paths.RESTIC_CACHES, paths.VOLUME_RUNTIME):
        system.path(directory).mkdir(parents=True, exist_ok=True)
    program = command(root, programs["restic"], prelude, checkout)
    monkeypatch.setattr(node_launcher, "this_machine", lambda: system)
    monkeypatch.setattr(node_launcher, "SYSTEMD_RUN", program)
    monkeypatch.setattr(node_launcher, "KUBECTL", program)
    if not pods:
        launch = node_launcher.Launcher
        monkeypatch.setattr(
            node_launcher, "prepare", lambda _api, _node, words, *_, **__: launch([*program, paths.NODEBAKE, *words])
        )
    if not relay:
        monkeypatch.setattr(tunnel, "_address_for", lambda *_: "")


def command(root: Path, restic: str = "", prelude: str = "", checkout: Path = _ROOT) -> list[str]:
    """Return the words that precede paths.NODEBAKE and its arguments. A release brings its own form of this file."""
    [file] = checkout.glob(f"tests/**/{Path(__file__).name}")
    module = ".".join(file.relative_to(checkout).with_suffix("").parts)
    search_path = [str(checkout / "recipes"), str(checkout)]
    start = f"import sys; sys.path[:0] = {search_path!r}; from {module} import _main; _main()"
    return [sys.executable, "-c", start, str(root), restic, prelude]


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
    vars(service)["System"] = lambda: System(Path(root))
    vars(sandboxed_restic)["program"] = lambda _: Path(restic)
    vars(backup_command)["output"] = _output_on_this_host
    exec(prelude, globals() | {"volume_to_target": volume_to_target})  # noqa: S102
    sys.exit(main([word.replace("$$", "$") for word in sys.argv[sys.argv.index(paths.NODEBAKE) + 1 :]]))
