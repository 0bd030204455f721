"""Status names a backup command that a run would ignore."""

from nodebake.agent.backup_store.bound_claims import Claim
from nodebake.agent.backup_store.target_status import TargetStatus
from nodebake.agent.host.system import System
from nodebake.agent.status.cluster import copies
from nodebake.protocol.backups import claims


def test_status_names_the_claim_the_pod_and_the_fault(tmp_path, monkeypatch):
    manifest = {"metadata": {"name": "data", "namespace": "shop", "uid": "1"}}
    pods = [{"metadata": {"name": "db-0", "annotations": {claims.COMMAND: "dump"}}, "spec": {}}]
    coverage = claims.coverage(manifest, pods, is_local=False, has_target=True)
    monkeypatch.setattr(copies, "read", lambda _: (TargetStatus(), [Claim("shop/data", manifest, {}, pods, coverage)]))
    assert (
        copies.state(System(tmp_path))
        .warnings[-1]
        .startswith(
            "no backup command copies shop/data, because the backup command of the pod db-0 is ignored:"
            " the annotation nodebake.local/backup-path is missing"
        )
    )
