"""The files that root writes for the metrics server."""

from pathlib import Path

from cryptography import x509

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.metrics.snapshot import Snapshot
from nodebake.agent.status.monitor import HealthMonitor
from nodebake.protocol import paths
from nodebake.protocol.updates.generation import Generation, Lineage
from tests.support.security.certificates import private_ca


def test_the_files_follow_the_machine_until_metrics_are_switched_off(tmp_path: Path) -> None:
    system = System(tmp_path)
    monitor = HealthMonitor(system, None)
    snapshot = Snapshot(system, monitor)

    def after_writing(path: str, content: str | bytes) -> list[str]:
        write_atomic(system.path(path), content)
        snapshot.refresh()
        return (system.text(paths.METRICS_SNAPSHOT) or "").splitlines()

    units = ("kubelet.service", "nodebake-metrics.service", "nodebake-backup.timer", "nodebake-upload.timer")
    links = "".join(f"/etc/systemd/system/multi-user.target.wants/{unit}\n" for unit in units)
    assert "nodebake_healthy" not in "".join(after_writing(paths.INSTALLED_FILES, links))
    monitor.problems = ["kubelet has failed"]
    assert "nodebake_healthy 0" in after_writing(paths.LAST_ROLLOUT, "damaged")
    assert "nodebake_generation 7" in after_writing(paths.GENERATION, Lineage(Generation(7)).to_json())
    backup = f"{paths.ETCD_BACKUPS}/etcd-000001-19700102-000000-a.db.gz.age"
    assert "nodebake_last_backup_timestamp_seconds 86400" in after_writing(backup, "")
    assert "nodebake_backup_max_age_seconds 2700" in after_writing(paths.BACKUP_INTERVAL, "15m")
    result = '{"newest": "etcd-000000-19700101-000100-a.db.gz.age"}'
    assert "nodebake_uploaded_backup_timestamp_seconds 60" in after_writing(paths.UPLOAD_RESULT, result)

    pair = b"".join(file.read_bytes() for file in private_ca(tmp_path, "worker"))
    end = x509.load_pem_x509_certificate(pair).not_valid_after_utc.timestamp()
    assert after_writing(paths.KUBELET_SERVING_CERTIFICATE, pair)[-1].endswith(f'renewal="automatic"}} {end:.0f}')
    assert system.read(paths.METRICS_KEY_PAIR) == pair
    assert system.path(paths.METRICS_KEY_PAIR).stat().st_mode & 0o777 == 0o640

    assert after_writing(paths.INSTALLED_FILES, "") == []
    assert not system.exists(paths.METRICS_KEY_PAIR)
