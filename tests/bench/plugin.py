"""Time each `kubectl nodebake` command in a lab of one machine, with one application and with ten."""

import json
import subprocess
from collections.abc import Sequence

from tests.bench import lab_commands
from tests.bench.measure import Times
from tests.bench.stopwatch import LARGE, SIZES, Case, Reference, Shell, Stopwatch
from tests.conftest import Project
from tests.support.builder.doit_runs import BuildHost
from tests.support.updates.software_changes import write_image

IMAGE_BYTES = 20_000_000

SETUP = """
export PATH=$PWD/build/site/lab:$PWD/build/site:$PATH KUBECONFIG=$PWD/build/site/lab/kubeconfig
export KUBECACHEDIR=$PWD/kube-cache XDG_STATE_HOME=$PWD/state
BUNDLE=$(ls -t build/updates/site-update-*.tar 2>/dev/null | head -1)
BACKUP=$(cat backup-name 2>/dev/null || true)
IMAGE=example.test/app-$SIZE:1
ARCHIVE=recipes/clusters/app-$SIZE.tar
nodebake() { shell only nodebake "$@"; }
RESTIC="env RESTIC_PASSWORD=password /opt/nodebake/current/bin/restic --repo=/mnt/backups/reference"
restic() { shell only $RESTIC "$@"; }
until_healthy() { timeout 120 shell only sh -c 'until nodebake status --cluster; do sleep 1; done'; }
until_ready() { kubectl wait deployments --all-namespaces --selector=app=app --for=condition=Available --timeout=5m; }
"""
# A scheduled run would do the work of the command that is timed. Without its timer, a machine is not healthy.
START = """
doit lab
until_healthy
for folder in /etc/systemd/system/nodebake-{copies,upload}.service.d; do
  shell only mkdir -p $folder
  printf '%s\\n' '[Unit]' ConditionPathExists=/nonexistent | shell only tee $folder/skip.conf
done
shell only systemctl daemon-reload
restic init
"""
GROW = "kubectl apply --server-side -f applications-$SIZE.json; until_ready"
_NAME_BACKUP = (
    r"nodebake backup; nodebake backup upload; nodebake backup list | grep -o '\S*\.age' | tail -1 >backup-name"
)
_EDIT_OBJECT = "sed -i 's/text: /text: x/' recipes/clusters/motd.yaml; doit update os=locked"
# The new Deployment never gets ready, so the rollout does not end.
_START_ROLLOUT = """
until_healthy
sed -i 's/motd.yaml/motd.yaml, stuck.json/' $CLUSTER
doit update os=locked
kubectl nodebake update --yes "$(ls -t build/updates/site-update-*.tar | head -1)" >rollout.log 2>&1 &
until grep -q 'The rollout continues' rollout.log; do kill -0 $! || { cat rollout.log; exit 1; }; sleep 1; done
kill $!
"""
_ADD_WORKER = """
sed -i 's/, stuck.json//' $CLUSTER
echo '  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}' >>$CLUSTER
doit update os=locked accept=taints
kubectl nodebake update --yes "$(ls -t build/updates/site-update-*.tar | head -1)"
"""

_EXEC = Reference("exec", "kubectl exec --namespace=app-1 deployment/app -- busybox true")
_GET = Reference("get", "kubectl get nodes,pods,pvc --all-namespaces")
_BACK_UP = Reference("restic", "restic backup /srv/volumes/claims")
_BACK_UP_ONE = Reference("restic", "restic backup $(shell only sh -c 'echo /srv/volumes/claims/*app-1_*')")
_RESTORE = Reference("restic", "restic restore latest --target=/var/tmp/restored; shell only rm -r /var/tmp/restored")

CASES = (
    Case("kubectl nodebake grant reader-$SIZE", _GET),
    Case("kubectl nodebake receipt", _EXEC),
    Case("kubectl nodebake diagnose --cluster", _EXEC),
    Case("kubectl nodebake images add $ARCHIVE", Reference("hash", "openssl dgst -sha256 $ARCHIVE")),
    Case("kubectl nodebake images", _EXEC),
    Case("kubectl nodebake images remove $IMAGE", _EXEC),
    Case("kubectl nodebake backup volumes", _BACK_UP, "with new claims", is_required=True),
    Case("kubectl nodebake backup volumes", _BACK_UP, "unchanged"),
    Case("nodebake backup volumes app-1/data", _BACK_UP_ONE, "unchanged, on the machine", before=_BACK_UP_ONE.line),
    Case("kubectl nodebake backup", _EXEC),
    Case("kubectl nodebake backup upload", _EXEC),
    Case("kubectl nodebake backup list", Reference("restic", "restic snapshots")),
    Case("kubectl nodebake backup download $BACKUP", _EXEC, before=_NAME_BACKUP),
    Case("kubectl nodebake backup check", Reference("restic", "restic check --read-data")),
    Case("kubectl nodebake restore app-1/data --yes", _RESTORE),
    Case("kubectl nodebake restore namespace app-1 --yes", _RESTORE, before="until_ready"),
    Case("kubectl nodebake free --yes", _EXEC, before="until_ready"),
    Case("kubectl nodebake update --dry-run $BUNDLE", _EXEC, before=_EDIT_OBJECT),
    Case("kubectl nodebake update --yes $BUNDLE", _EXEC, "one object", before=_EDIT_OBJECT),
    Case("kubectl nodebake update", _GET),
    Case("kubectl nodebake update rollback --yes", _EXEC),
    Case("kubectl nodebake update reapply --yes", _EXEC),
    Case("kubectl nodebake reboot --yes", _GET, before="until_healthy"),
    Case("kubectl nodebake backup start-over --yes", _EXEC, before="until_healthy; until_ready"),
    # These leave a cluster that the earlier cases could not use.
    Case("kubectl nodebake update pause", _EXEC, before=_START_ROLLOUT, sizes=(LARGE,)),
    Case("kubectl nodebake update resume", _EXEC, sizes=(LARGE,)),
    Case("kubectl nodebake update abort", _EXEC, sizes=(LARGE,)),
    Case("kubectl nodebake admit worker-1", _EXEC, before=_ADD_WORKER, sizes=(LARGE,)),
)


class Workstation(Shell):
    """A shell whose processor time includes all that the machine does meanwhile, also Kubernetes' own work."""

    def time(self, line: str) -> Times:
        before = self._machine_seconds()
        times = super().time(line)
        after = self._machine_seconds()
        return Times(times.elapsed, times.processor + after - (before if before <= after else 0))  # 0 after a reboot

    def _machine_seconds(self) -> float:
        command = [self.folder / "build/site/lab/shell", "only", "cat", "/sys/fs/cgroup/cpu.stat"]
        words = subprocess.check_output(command).split()
        return int(words[words.index(b"usage_usec") + 1]) / 1e6


def main(build_host: str, names: Sequence[str] = (), sizes: Sequence[int] = SIZES) -> None:
    """Print each time when it is known, and then the table. Write the table to build/bench/plugin.md."""
    stopwatch = Stopwatch(CASES, names)
    with lab_commands.built_site() as shell:
        site = BuildHost(Project(shell.folder), "site")
        stuck = lab_commands.deployment("stuck", "default", "exit 1")
        site.file.with_name("stuck.json").write_text(json.dumps(stuck))
        shell.run(SETUP + START)
        for size in sizes:
            write_image(site, f"app-{size}", IMAGE_BYTES * size)
            workstation = Workstation(shell.folder, f"{shell.setup}\nSIZE={size}{SETUP}")
            workstation.run(GROW)
            stopwatch.run(workstation, size)
    stopwatch.report("plugin", build_host)
