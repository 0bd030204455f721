"""PostgreSQL and SQLite under constant load, without any annotation. Their balances reveal a wrong copy.

The rows have padding, one or a few to a page. So the files are large and change everywhere, but are quick to create.
"""

from dataclasses import dataclass

from tests.lab.harness import checks
from tests.lab.harness.lab import Lab

_TIMEOUT_S = 900
_POSTGRESQL_SETUP = "PATH=$PATH:$(echo /usr/lib/postgresql/*/bin); export PGDATA=/data/postgresql PGHOST=/tmp"
_AS_POSTGRES = "setpriv --reuid=postgres --regid=postgres --clear-groups"
_RUN_POSTGRESQL = f"""
{_POSTGRESQL_SETUP} PGUSER=postgres
install -d -o postgres -m 700 $PGDATA
[ -e $PGDATA/PG_VERSION ] || {_AS_POSTGRES} initdb --no-sync
{_AS_POSTGRES} pg_ctl start --timeout=600 -o '-k /tmp -c wal_level=minimal -c max_wal_senders=0 -c log_checkpoints=off'
psql -c 'TABLE pgbench_branches' || pgbench --initialize --init-steps=dtGp --fillfactor=10 --scale=$((MB / 137 + 1))
echo 'CHECKPOINT \\watch 1' | psql >/dev/null &
touch /ready
pgbench --no-vacuum --rate=20 --time=36000
"""
# Each transaction of pgbench adds the same amount to an account, a teller, a branch and the history.
_CHECK_POSTGRESQL = f"""
{_POSTGRESQL_SETUP}
rm -f $PGDATA/postmaster.pid
{_AS_POSTGRES} pg_ctl start --silent --timeout=600 --log=/tmp/log -o '-k /tmp -c fsync=off' || cat /tmp/log >&2
trap '{_AS_POSTGRES} pg_ctl stop --silent --mode=immediate' EXIT
psql -U postgres -Atc "SELECT count(*), sum(delta), (SELECT sum(abalance) FROM pgbench_accounts),
    (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT sum(bbalance) FROM pgbench_branches) FROM pgbench_history"
"""  # noqa: S608
_RUN_SQLITE = """
accounts=$((MB * 1000000 / 4096))
[ -e /data/bank.db ] || sqlite3 /data/bank.db "
    CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance, padding); CREATE TABLE history (amount);
    INSERT INTO accounts SELECT value, 0, zeroblob(3900) FROM generate_series(0, $accounts);
    PRAGMA journal_mode=$JOURNAL"
touch /ready
exec 3<> <(:)
while :; do
    echo "BEGIN; INSERT INTO history VALUES ($((amount = RANDOM + 1)));
        UPDATE accounts SET balance = balance + $amount WHERE id = $((SRANDOM % accounts)); COMMIT;"
    read -rt 0.05 -u 3 || :
done | sqlite3 -bail -cmd 'PRAGMA wal_autocheckpoint=20' /data/bank.db
"""
_CHECK_SQLITE = """
sqlite3 /data/bank.db 'SELECT count(*), sum(amount), (SELECT sum(balance) FROM accounts) FROM history'
"""
_SCRIPTS = {"postgresql": (_RUN_POSTGRESQL, _CHECK_POSTGRESQL), "sqlite": (_RUN_SQLITE, _CHECK_SQLITE)}


@dataclass(frozen=True)
class Database:
    """A database on the worker. Its pod, its claim and its volume have the same name."""

    program: str
    file_system: str
    megabytes: int
    path: str

    @property
    def name(self):
        return f"{self.program}-{self.file_system}"

    @property
    def claim(self):
        return f"default/{self.name}"

    def pod(self):
        """Return the pod. Its liveness probe is a command, which cannot start during a pause."""
        variables = {"MB": str(self.megabytes), "JOURNAL": "wal" if self.file_system == "xfs" else "delete"}
        container = {
            **_container(self.program, _SCRIPTS[self.program][0]),
            "env": [{"name": name, "value": value} for name, value in variables.items()],
            "livenessProbe": {"exec": {"command": ["true"]}, "timeoutSeconds": 30},
        }
        return _pod(self.name, "worker-1", [container])

    def wait_ready(self, lab: Lab):
        lab.wait(lambda: lab.kubectl("exec", self.name, "--", "ls", "/ready"), _TIMEOUT_S, f"{self.name} is busy")

    def check(self, lab: Lab):
        """Recover the database in the examiner's volume, assert that its balances agree, and count its transactions."""
        command = ("exec", "examiner", f"--container={self.program}", "--", "bash", "-ec", _SCRIPTS[self.program][1])
        count, *balances = lab.kubectl(*command, timeout=_TIMEOUT_S).stdout.strip().split("|")
        assert len(set(balances)) == 1, (self.name, balances)
        return int(count)


def start_examiner(lab: Lab, node, path):
    """Start a pod that has both programs, and a node's directory as its volume."""
    volume, claim = local_claim("examiner", node, path)
    claim["metadata"]["annotations"] = {"nodebake.local/backup": "false"}
    containers = [_container(program, "sleep infinity") for program in _SCRIPTS]
    lab.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=privileged")  # for any node
    checks.apply(lab, volume, claim, _pod("examiner", node, containers))


def local_claim(name, node, path):
    """Return a PersistentVolume for a directory, and its claim."""
    size = {"storage": "5Gi"}
    shared = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
    affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}
    specs = {
        "PersistentVolume": {**shared, "capacity": size, "local": {"path": path}, "nodeAffinity": affinity},
        "PersistentVolumeClaim": {**shared, "resources": {"requests": size}, "volumeName": name},
    }
    return [
        {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec} for kind, spec in specs.items()
    ]


def _container(program, script):
    return {
        "name": program,
        "image": f"lab.local/{program}:1",
        "command": ["bash", "-ec", script],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }


def _pod(name, node, containers):
    spec = {
        "nodeName": node,
        "containers": containers,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        "terminationGracePeriodSeconds": 1,
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec}
