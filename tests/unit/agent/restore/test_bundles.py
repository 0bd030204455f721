"""Test that status reports bundles that have not reached the backup target, because a site's restore needs them."""

import errno
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.content.index import FINISHED, Entry
from nodebake.agent.etcd import backup_target, backups, retention, target_owner, uploads
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.restore import bundles
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.generation_record import GenerationRecord

NOW = datetime(2027, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(("size", "reason"), [(1, "Input/output error"), (1 << 60, "MB more free space")])
def test_a_blob_that_the_local_disk_cannot_take_is_reported(
    size: int, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = System(tmp_path)
    write_atomic(system.path(paths.NODE_JSON), '{"cluster": "ha", "node": "control-1"}')
    write_atomic(system.path(paths.UPDATE_KEY), "key")
    write_atomic(system.path(paths.BACKUP_TARGET), "")
    write_atomic(system.path(paths.UPLOAD_RESULT), "{}")
    newest = retention.next_backup(set(), NOW, 0xA, is_before_update=False)
    index = bundles.Index("uid", GenerationRecord(), {FINISHED: Entry(1, "model", {"model": size})}, 2)
    content = Mock(stream=Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    monkeypatch.setattr(uploads, "_synchronize", Mock())
    monkeypatch.setattr(target_owner, "require_own", Mock())
    monkeypatch.setattr(backup_target.Target, "rclone", Mock(return_value=""))
    monkeypatch.setattr(backups, "written_here", Mock(return_value={newest: tmp_path / newest.name}))
    monkeypatch.setattr(backups, "installation", Mock(return_value="uid"))
    monkeypatch.setattr(bundles, "local_client", Mock(return_value=content))
    monkeypatch.setattr(bundles, "_describe", Mock(return_value=index))

    with pytest.raises((AgentError, OSError)):
        uploads.upload(system, bundles.upload)
    _, [warning] = uploads.state(system, NOW)
    assert reason in warning
