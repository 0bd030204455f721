"""The socket through which `doit` asks the process of a running lab to change its machines.

The socket is in the lab's own /run, so only root can reach it, and it ends with the lab.
"""

import json
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from nodebake.builder.lab.host import LabError
from nodebake.builder.util.errors import BakeError

Action = Callable[[Sequence[str]], str]  # takes the names of machines, and returns the text for the operator
_CLIENT_S = 10


def _address(lab_pid: int) -> str:
    return f"/proc/{lab_pid}/root/run/control"


class Server:
    """The lab's end of the socket.

    Args:
        lab_pid: The first process in the lab's namespaces.
    """

    def __init__(self, lab_pid: int, actions: Mapping[str, Action]) -> None:
        self._actions = actions
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.bind(_address(lab_pid))
        Path(_address(lab_pid)).chmod(0o600)
        self._socket.listen()

    def serve(self, seconds: float) -> None:
        """Wait this long for one request, and answer it. An error must not end the lab, which deletes its disks."""
        self._socket.settimeout(seconds)
        with suppress(OSError, ValueError):  # no request, or an interrupted client
            connection, _ = self._socket.accept()
            connection.settimeout(_CLIENT_S)
            with connection, connection.makefile("rw") as stream:
                action, *names = json.loads(stream.readline())
                json.dump(self._answer(action, names), stream)

    def close(self) -> None:
        self._socket.close()

    def _answer(self, action: str, names: Sequence[str]) -> dict[str, str | None]:
        try:
            return {"text": self._actions[action](names)}
        except BakeError as error:
            return {"problem": error.problem, "where": str(error.where or "") or None, "remedy": error.remedy}
        except OSError as error:
            return {"problem": f"cannot change the lab: {error}"}


def request(lab_pid: int, action: str, names: Sequence[str]) -> str:
    """Let the lab run an action, and return its text. Raise LabError if the action fails."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(_address(lab_pid))
            connection.sendall(json.dumps([action, *names]).encode() + b"\n")
            with connection.makefile() as stream:
                answer = json.load(stream)
    except PermissionError:
        raise LabError("cannot change the lab: it belongs to root", remedy="run this command with sudo") from None
    except OSError, ValueError:
        raise LabError("cannot change the lab: it has stopped", remedy="start it again with doit lab") from None
    if "problem" in answer:
        raise LabError(answer["problem"], where=answer.get("where"), remedy=answer.get("remedy"))
    return str(answer["text"])
