"""Use the etcd member of a single emulated machine."""

from nodebake.protocol import paths
from tests.lab.harness.server import FAILURES, Server

REFUSALS = (*FAILURES, "Nodebake: cannot", "first-boot: cannot")
ETCDCTL = f". /etc/profile.d/nodebake-etcd.sh && {paths.PROGRAMS}/etcdctl --dial-timeout=60s --command-timeout=60s"


def etcdctl(machine: Server, arguments: str) -> str:
    """Wait until etcd runs, and return the output of one call of etcdctl."""
    machine.wait(lambda: machine.run("systemctl is-active etcd"), 300, "etcd runs")
    return machine.run(f"{ETCDCTL} {arguments}").stdout
