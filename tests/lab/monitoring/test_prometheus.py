"""A real Prometheus in a pod, with the account, the jobs and the rules that Helm renders from kube-prometheus-stack.

The test creates the pod itself, in place of the Prometheus Operator.
"""

import json
import re
import subprocess
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote

from nodebake.agent.etcd.retention import Backup
from nodebake.builder.lab.host import wait
from nodebake.builder.model.resources import resource
from nodebake.protocol import paths
from tests.lab.harness import workload
from tests.lab.harness.checks import apply, fetch_from_machine, get
from tests.lab.harness.lab import Lab
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import Baker, install, report, run_steps, switched_on, wait_healthy
from tests.lab.harness.updates import WHOLE, build, carry, invocations, restarted_since
from tests.support.monitoring import prometheus
from tests.support.monitoring.prometheus import NAMESPACE, Stack

IMAGE = "lab.local/prometheus:1"
MACHINES = {"balancer-1", "control-1", "etcd-1", "worker-1"}


@dataclass
class Site:
    """The cluster, and the URL of its Prometheus."""

    lab: Lab
    bake: Baker
    folder: Path
    stack: Stack
    url: str = ""

    def query(self, expression: str, label: str = "instance") -> set[str]:
        """Return the values of a label in the result of a query."""
        answer = fetch_from_machine(self.lab, "worker-1", f"{self.url}/api/v1/query?query={quote(expression)}")
        return {series["metric"][label] for series in json.loads(answer)["data"]["result"]}

    def expect(self, expression: str, *instances: str) -> None:
        wait(lambda: self.query(expression) == set(instances), 120, f"{expression} finds {instances}", 2)


def test_prometheus_watches_all_machines_and_alerts_when_backups_stop(bake: Baker, tmp_path: Path) -> None:
    with switched_on(bake, "monitored") as lab:
        install(lab)
        run_steps(
            Site(lab, bake, tmp_path, Stack()),
            an_update_adds_metrics_and_restarts_nothing,
            a_worker_is_installed_with_metrics,
            start_prometheus,
            all_targets_are_up_without_an_alert,
            the_token_reads_only_metrics,
            stopped_backups_raise_an_alert,
            metrics_outlast_the_api,
        )


def an_update_adds_metrics_and_restarts_nothing(site: Site) -> None:
    plane = site.lab.machine("control-1")
    daemons = invocations(site.lab)
    assert "nodebake-metrics" not in {unit for _, unit in daemons}
    bundle = build(site.lab, site.bake.project, f"monitoring: {{namespace: {NAMESPACE}}}")
    plane.run(f"nodebake update {carry(plane, bundle)} --yes", timeout=WHOLE)
    for machine in site.lab.machines.values():
        wait_healthy(machine)
    assert restarted_since(site.lab, daemons) == set()


def a_worker_is_installed_with_metrics(site: Site) -> None:
    """The server starts before the kubelet has a certificate."""
    site.bake.run("monitored")
    site.lab.machine("worker-1").crash()
    site.lab.kubectl("delete", "node", "worker-1")
    site.lab.reinstall("worker-1")
    install(site.lab, "worker-1")


def import_image(site: Site) -> None:
    program = prometheus.unpack(site.folder) / "prometheus"
    libraries = re.findall(r"/\S+", subprocess.check_output(["ldd", program], text=True))
    files = {"bin/prometheus": program, **{name[1:]: Path(name).resolve() for name in libraries}}
    archive = workload.write_image(site.folder / "prometheus.tar", IMAGE, files, Entrypoint=["/bin/prometheus"])
    plane = site.lab.machine("control-1")
    plane.run(f"nodebake images add {carry(plane, archive)}")


def start_prometheus(site: Site) -> None:
    import_image(site)
    stack = site.stack
    account = stack.spec["serviceAccountName"]
    configuration = {
        "global": {"scrape_interval": "10s", "evaluation_interval": "2s"},
        "scrape_configs": stack.scrape_configs(),
        "rule_files": ["rules.yaml"],
    }
    files = {"prometheus.yaml": json.dumps(configuration), "rules.yaml": json.dumps(stack.rules())}
    mounts = {name: f"/etc/prometheus/configmaps/{name}" for name in stack.spec["configMaps"]} | {"config": "/config"}
    container = {
        "name": "prometheus",
        "image": IMAGE,
        "args": ["--config.file=/config/prometheus.yaml", "--storage.tsdb.path=/tmp/data"],
        "volumeMounts": [{"name": name, "mountPath": path} for name, path in mounts.items()],
        "readinessProbe": {"httpGet": {"path": "/-/ready", "port": 9090}, "periodSeconds": 2},
    }
    volumes = [{"name": name, "configMap": {"name": name}} for name in mounts]
    pod = {"serviceAccountName": account, "containers": [container], "volumes": volumes}
    apply(
        site.lab,
        *stack.of_kind("ServiceAccount", "ClusterRole", "ClusterRoleBinding", name=account),
        resource("v1", "ConfigMap", "config", namespace=NAMESPACE, data=files),
        resource("v1", "Pod", "prometheus", namespace=NAMESPACE, spec=pod),
    )
    site.lab.kubectl("wait", f"-n={NAMESPACE}", "pod/prometheus", "--for=condition=Ready", "--timeout=2m", timeout=150)
    site.url = f"http://{get(site.lab, f'-n={NAMESPACE}', 'pod/prometheus')['status']['podIP']}:9090"


def all_targets_are_up_without_an_alert(site: Site) -> None:
    site.expect("nodebake_healthy == 1", *MACHINES)
    site.expect('etcd_server_has_leader{job="kube-etcd"}', "etcd-1")
    site.expect('kubeproxy_sync_proxy_rules_duration_seconds_count{job="kube-proxy"}', "control-1", "worker-1")
    site.expect('scheduler_pending_pods{job="kube-scheduler"}', "control-1")
    site.expect('workqueue_depth{job="kube-controller-manager", name="deployment"}', "control-1")
    site.expect("up == 0")
    site.expect('nodebake_rollout_state{state="finished"} == 1', *MACHINES)
    site.expect("nodebake_highest_generation == scalar(max(nodebake_generation))", *MACHINES)
    site.expect('nodebake:certificate_expiry:days{renewal="manual"} > 1000', *MACHINES)
    site.expect("nodebake:backup_age:seconds < 3600", "control-1", "etcd-1")
    site.expect("nodebake_etcd_size_bytes > 0", "etcd-1")
    # Pending alerts count too. A busy host may really have a slow disk.
    alerts = 'ALERTS{alertname!~"etcdHigh(Fsync|Commit)Durations"}'
    wait(lambda: not site.query(alerts, "alertname"), 60, "Prometheus has no alert", 2)


def the_token_reads_only_metrics(site: Site) -> None:
    lab = site.lab

    def request(token: str, server: str, path: str) -> str:
        options = ("--kubeconfig=/dev/null", "--context=", "--insecure-skip-tls-verify", f"--token={token.strip()}")
        result = lab.kubectl(*options, f"--server=https://{server}", "get", f"--raw={path}", check=False)
        return result.stdout + result.stderr

    allowed = lab.kubectl("create", "token", f"-n={NAMESPACE}", site.stack.spec["serviceAccountName"]).stdout
    other = lab.kubectl("create", "token", "default").stdout
    member = lab.cluster.node("etcd-1").address
    assert "etcd_server_has_leader 1" in request(allowed, f"{member}:6445", "/metrics/kube-etcd")
    assert "Forbidden" in request(other, f"{member}:6445", "/metrics/kube-etcd")
    assert "must be logged in" in request("forged", f"{member}:6445", "/metrics/kube-etcd")
    assert "NotFound" in request(allowed, f"{member}:6445", "/v3/kv/range")
    rejected = "tls: |reset by peer|broken pipe|client conn could not be established"
    assert re.search(rejected, request(allowed, f"{member}:2379", "/version"))
    assert "refused" in request(allowed, f"{member}:2381", "/metrics")
    assert "Forbidden" in request(allowed, f"{lab.cluster.vip}:6443", "/api/v1/secrets")
    for user, file in (("nodebake-metrics", f"{paths.ETCD_PKI}/client.key"), ("nobody", paths.METRICS_KEY_PAIR)):
        reading = f"setpriv --reuid={user} --regid=$(id -g {user}) --clear-groups wc -c {file}"
        assert "Permission denied" in lab.machine("etcd-1").run(reading, check=False).stderr


def processor_seconds(site: Site) -> float:
    fields = site.lab.machine("worker-1").run("cat /proc/$(systemctl show -P MainPID nodebake-metrics)/stat").stdout
    return sum(map(int, fields.split()[13:15])) / 100  # proc_pid_stat(5): utime and stime


def stopped_backups_raise_an_alert(site: Site) -> None:
    """The test cannot wait for 13 hours, so it changes the date of the last backup."""
    started = time.monotonic()
    used = processor_seconds(site)
    member = site.lab.machine("etcd-1")
    old = Backup(0, datetime.now(UTC) - timedelta(hours=14), 1, is_before_update=False)
    member.run("systemctl stop nodebake-backup.timer nodebake-backup")
    member.run(f"rm -f {paths.ETCD_BACKUPS}/* && systemctl start nodebake-backup")
    member.run(f"cd {paths.ETCD_BACKUPS} && mv etcd-* {old.name}")
    alert = 'ALERTS{alertname="NodebakeBackupOverdue", alertstate="firing"}'
    site.expect(alert, "etcd-1")
    member.run("systemctl start nodebake-backup.timer nodebake-backup")
    site.expect(alert)
    Operator(site.lab, site.bake.project).follow("respond-to-a-machine-alert", "etcd-1", by_hand={2: None})
    share = (processor_seconds(site) - used) / (time.monotonic() - started)
    report(f"a worker's nodebake-metrics uses {share:.2%} of a core, with two scrapes in 10 s")


def metrics_outlast_the_api(site: Site) -> None:
    site.lab.machine("control-1").crash()
    site.expect("up == 0", "control-1")
    site.expect('nodebake_healthy{instance="balancer-1"} == 0', "balancer-1")
    site.expect('up{job="kube-etcd"} == 1', "etcd-1")
