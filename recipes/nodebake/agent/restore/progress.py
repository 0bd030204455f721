"""Remember a confirmed restore across interruptions, and wait for other machines."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field

from nodebake.protocol import paths
from nodebake.protocol.typed_json import Reader

from ..etcd.client import EtcdError
from ..host.files import write_atomic
from ..host.log import printable
from ..host.system import System
from ..kube.client import ApiError

_POLL_S = 2


@dataclass
class Progress:
    """The facts that a repeated restore cannot observe. The agent of a later generation reads them too.

    Attributes:
        backup: The confirmed backup of etcd, as `nodebake backup list` names it.
        abandoned: ID of an etcd cluster that the restore ends -> UID of its namespace kube-system, or "".
        begun: The namespaces whose claims are getting their copies. Data in place may then be such a copy.
    """

    backup: str
    abandoned: dict[str, str] = field(default_factory=dict)
    begun: list[str] = field(default_factory=list)

    @classmethod
    def load(cls, system: System) -> Progress | None:
        """Return the unfinished restore, if there is one."""
        return _PROGRESS.read(system.path(paths.SITE_RESTORE))

    def store(self, system: System) -> None:
        """Write the progress. From then on, this control plane also catches up from its own content store."""
        write_atomic(system.path(paths.SITE_RESTORE), json.dumps(asdict(self)))


_PROGRESS = Reader(
    Progress, paths.SITE_RESTORE, f"To begin the restore again with a new plan, run: sudo rm {paths.SITE_RESTORE}"
)


def wait(obstacle: Callable[[], str]) -> None:
    """Call a function until it returns "". Print what it waits for whenever that changes."""
    last = ""
    while True:
        try:
            current = obstacle()
        except (ApiError, EtcdError, OSError) as error:  # services restart several times during a restore
            current = f"for this control plane's services: {error}"
        if not current:
            return
        if current != last:
            print(f"waiting {printable(current, 600)}")
        last = current
        time.sleep(_POLL_S)
