"""The documented values of kube-prometheus-stack, with the real Helm and the real promtool."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from nodebake.agent.metrics.gauges import Gauge, Sample, exposition
from nodebake.builder.render import monitoring
from tests.support import samples
from tests.support.monitoring import prometheus

pytestmark = pytest.mark.built

NOW = 20 * 60  # promtool's clock begins at 0
HOUR = 3600
DAY = 24 * HOUR
EXPIRY = "nodebake_certificate_expiry_timestamp_seconds"
UPLOADED = "nodebake_uploaded_backup_timestamp_seconds"
COPIED = 'nodebake_claim_copy_timestamp_seconds{claim="a/b"}'
# An alert, a series, values that raise no alert, and values that raise this alert. One value stands for a minute.
CASES = [
    ("NodebakeMetricsMissing", 'up{job="nodebake"}', "1+0x10 0+0x10", "0+0x20"),
    ("NodebakeMetricsMissing", "nodebake_collection_timestamp_seconds", "-60+60x20", "-400+0x20"),
    ("NodebakeMachineUnhealthy", "nodebake_healthy", "1+0x10 0+0x10", "0+0x20"),
    ("NodebakeRolloutPaused", 'nodebake_rollout_state{state="paused"}', "0+0x20", "1+0x20"),
    ("NodebakeRolloutPaused", 'nodebake_rollout_state{state="rollback-paused"}', "0+0x20", "1+0x20"),
    ("NodebakeBackupOverdue", "nodebake_last_backup_timestamp_seconds", f"-{12 * HOUR}+0x20", f"-{13 * HOUR}+0x20"),
    ("NodebakeBackupOverdue", "nodebake_last_backup_timestamp_seconds", f"{HOUR}+0x20", f"{DAY}+0x20"),
    ("NodebakeBackupNotUploaded", UPLOADED, f"-{12 * HOUR}+0x20", f"-{14 * HOUR}+0x20"),
    ("NodebakeClaimCopyOverdue", COPIED, f"-{HOUR}+0x20", f"-{3 * HOUR}+0x20"),
    ("NodebakeClaimCopyFailed", 'nodebake_claim_copy_failed{claim="a/b"}', "0+0x10 1+0x10", "1+0x20"),
    ("NodebakeClaimsUnprotected", "nodebake_unprotected_claims", "0+0x20", "2+0x20"),
    ("NodebakeRepositoryFailed", "nodebake_repository_failed", "0+0x10 1+0x10", "1+0x20"),
    ("NodebakeBootMirrorDegraded", "nodebake_boot_mirror_degraded", "0+0x20", "1+0x20"),
    ("NodebakeEtcdNearlyFull", "nodebake_etcd_size_bytes", "69+0x20", "70+0x20"),
    ("NodebakeCertificateExpiring", EXPIRY + '{renewal="manual"}', f"{91 * DAY}+0x20", f"{90 * DAY}+0x20"),
]
HARMLESS = {
    "nodebake_backup_max_age_seconds": f"{13 * HOUR}+0x20",
    'nodebake_claim_copy_max_age_seconds{claim="a/b"}': f"{2 * HOUR}+0x20",
    "nodebake_etcd_quota_bytes": "100+0x20",
    'nodebake_rollout_state{state="updating"}': "1+0x20",
    EXPIRY + '{renewal="automatic"}': f"{40 * DAY}+0x20",
}


@pytest.fixture(scope="module")
def promtool(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return prometheus.unpack(tmp_path_factory.mktemp("prometheus")) / "promtool"


def scenario(series: dict[str, str], *alerts: str) -> dict[str, Any]:
    """Return a test for promtool, in which exactly these alerts fire."""
    firing = [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts]
    query = 'group by (alertname) (ALERTS{alertstate="firing"})'
    return {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": f"{NOW}s", "exp_samples": firing}],
    }


def run_scenarios(promtool: Path, folder: Path, rules: dict[str, Any], *scenarios: dict[str, Any]) -> None:
    (folder / "rules.yaml").write_text(json.dumps(rules))
    (folder / "tests.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": scenarios}))
    subprocess.run([promtool, "test", "rules", "tests.yaml"], cwd=folder, check=True)


def test_each_alert_fires_only_beyond_its_threshold(promtool: Path, tmp_path: Path) -> None:
    rules = prometheus.own_rules()
    assert {rule["alert"] for rule in rules["groups"][0]["rules"] if "alert" in rule} == {case[0] for case in CASES}
    others = {
        **HARMLESS,
        'up{job="kube-scheduler"}': "1+0x20",  # makes the machine of CASES a control plane
        'nodebake_rollout_state{state="paused",instance="outdated-worker"}': "1+0x20",
    }
    scenarios = []
    for alert, series, good, bad in CASES:
        scenarios += [scenario({**others, series: good}), scenario({**others, series: bad}, alert)]
    run_scenarios(promtool, tmp_path, rules, *scenarios)


def test_the_agents_metrics_follow_the_conventions(promtool: Path) -> None:
    text = exposition(Sample(gauge, 1, {"path": path}) for gauge in Gauge for path in ("a", 'b"\\\n'))
    subprocess.run([promtool, "check", "metrics"], input=text, text=True, check=True)


@pytest.mark.long
def test_the_charts_own_alerts_understand_the_jobs(promtool: Path, tmp_path: Path) -> None:
    stack = prometheus.Stack()
    for item in stack.of_kind("Service", "ServiceMonitor"):
        assert not item["metadata"]["name"].endswith(prometheus.DAEMONS)
    config_map = monitoring.objects(samples.ha(monitoring_namespace=prometheus.NAMESPACE), b"", [])[-1]
    folder = Path("/etc/prometheus/configmaps", config_map["metadata"]["name"])
    up = {}
    for job in stack.scrape_configs():
        patterns = job["file_sd_configs"][0]["files"]
        files = [text for name, text in config_map["data"].items() if any(map((folder / name).match, patterns))]
        for group in (group for text in files for group in json.loads(text)):
            labels = ",".join(f'{name}="{value}"' for name, value in group["labels"].items())
            up[f'up{{job="{job["job_name"]}",{labels}}}'] = "1+0x20"
    first, second, _ = (series for series in up if "kube-etcd" in series)
    down = "1+0x14 0+0x5"
    run_scenarios(
        promtool,
        tmp_path,
        stack.rules(),
        scenario(up),
        scenario(HARMLESS, "KubeControllerManagerDown", "KubeProxyDown", "KubeSchedulerDown"),
        scenario({**up, first: down}),
        scenario({**up, first: down, second: down}, "etcdInsufficientMembers"),
    )
