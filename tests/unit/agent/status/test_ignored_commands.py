"""Status names a backup command that a run would ignore."""

from nodebake.agent.host.system import System
from nodebake.agent.status import copies
from nodebake.agent.volumes.survey import Claim, Record
from nodebake.protocol import claims


def test_status_names_the_claim_the_pod_and_the_fault(tmp_path, monkeypatch):
    manifest = {"metadata": {"name": "data", "namespace": "shop", "uid": "1"}}
    pods = [{"metadata": {"name": "db-0", "annotations": {claims.COMMAND: "dump"}}, "spec": {}}]
    coverage = claims.coverage(manifest, pods, is_local=False, has_target=True)
    monkeypatch.setattr(copies, "read", lambda _: (Record(), [Claim("shop/data", manifest, {}, pods, coverage)]))
    assert (
        copies.state(System(tmp_path))
        .warnings[-1]
        .startswith(
            "no backup command copies shop/data, because the backup command of the pod db-0 is ignored:"
            " the annotation nodebake.local/backup-path is missing"
        )
    )
