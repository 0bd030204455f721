"""A control plane frees the controller-manager's Lease only if the holder's host name cannot be another machine's."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.helpers import release_lease
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.protocol import paths


@pytest.mark.parametrize(
    ("host_name", "is_freed"),
    [
        ("control-1", True),
        ("Control-1.example.test", True),
        ("localhost.localdomain", False),
        ("control-2", False),
    ],
)
def test_a_host_name_that_a_running_leader_may_share_frees_no_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host_name: str, is_freed: bool
) -> None:
    system = System(tmp_path)
    write_atomic(system.path(paths.NODE_ENV), "NODE_NAME=control-1\n")
    lease = {"spec": {"holderIdentity": f"{host_name}_0123"}}
    api = Mock(call=Mock(return_value=lease))
    monkeypatch.setattr(release_lease, "System", lambda: system)
    monkeypatch.setattr(release_lease.socket, "gethostname", lambda: host_name)
    monkeypatch.setattr(release_lease.masters, "connect", lambda *_: nullcontext(api))
    release_lease.main()
    assert any(call.args[0] == "PUT" for call in api.call.call_args_list) == is_freed
