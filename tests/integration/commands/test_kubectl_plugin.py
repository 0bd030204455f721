"""`kubectl nodebake` with the real kubectl, API server and controller-manager.

A thread stands for the kubelets, and a wrapper of kubectl runs the program of `kubectl exec` on this host.
"""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from nodebake import kubectl_plugin
from nodebake.agent.kube.client import APPLY, MERGE, Api, ApiError
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.kube.resources import CONFIG_MAPS, NODES
from nodebake.builder.credentials.kubeconfig import Credential, kubeconfig
from nodebake.builder.model.resources import resource
from nodebake.protocol.updates.rollout import CONFIG_MAP, Assignment, Rollout, RolloutState
from tests.support import samples
from tests.support.kubernetes.plane import Stand, begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

PODS = "/api/v1/namespaces/kube-system/pods"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
KUBECTL = """#!/bin/bash
echo "$$ $*" >>~/kubectl.log
if [[ " $* " != *" exec "* ]]; then exec {kubectl} "$@"; fi
echo "$*" >~/last-exec
while [ "$1" != -BIc ]; do shift; done
cd "$(mktemp -d -p "$HOME")" && exec {python} "$@"
"""
CREDENTIAL_HELPER = """#!/bin/sh -e
if [ ! -e ~/logged-in ]; then
    echo "Your PIN:" >&2
    read -r pin <{source}
    [ "$pin" = 1234 ]
    touch ~/logged-in
fi
cat ~/credential.json
"""


@pytest.fixture(scope="module")
def stand(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("plugin"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        with stand.daemon(stand.artifact(1)):
            stand.applied(1)
        for name, status in (("control-1", "Unknown"), ("control-2", "True"), ("control-3", "True")):
            metadata = {"name": name, "labels": {"node-role.kubernetes.io/control-plane": ""}}
            stand.admin.call("POST", NODES, {"metadata": metadata, "status": {"nodeInfo": {"architecture": "amd64"}}})
            stand.ready(name, status)
        controllers = "--controllers=-nodelifecycle,-deployment,-daemonset"  # Nodes stay Ready, and get no other pods
        with stand.machine.running("kube-controller-manager.service", controllers, "--leader-elect=false"):
            yield stand


@dataclass
class Workstation:
    stand: Stand
    folder: Path
    kubelets: set[str] = field(default_factory=lambda: {"control-2", "control-3"})  # those that start pods

    def run_kubelets(self, api: Api, stop: threading.Event) -> None:
        while not stop.wait(0.05):
            for pod in api.items(PODS):
                path = f"{PODS}/{pod['metadata']['name']}"
                with suppress(ApiError):  # the pod is gone
                    if "deletionTimestamp" in pod["metadata"]:
                        api.call("DELETE", path, query={"gracePeriodSeconds": "0"})
                    elif pod["spec"]["nodeName"] in self.kubelets and pod["status"]["phase"] == "Pending":
                        api.call("PATCH", f"{path}/status", {"status": {"phase": "Running"}}, kind=MERGE)

    def kubectl_runs(self, word: str) -> list[int]:
        """Return the process ID of each run of kubectl with this argument."""
        lines = map(str.split, (self.folder / "kubectl.log").read_text().splitlines())
        return [int(pid) for pid, *words in lines if word in words]

    def lose_the_server(self) -> None:
        """Let a running command's API server fail. A connection that works would outlast the kubeconfig."""
        self.log_in("alice", server="https://127.0.0.1:1")
        os.kill(self.kubectl_runs("proxy")[-1], signal.SIGTERM)

    def install(self, name: str, text: str) -> None:
        (self.folder / name).write_text(text)
        (self.folder / name).chmod(0o755)

    def log_in(self, user: str, group: str | None = None, server: str = "") -> None:
        identity = Identity(self.stand.authority, self.folder / "user.pem", user, group)
        identity.renew_if_due()
        cluster = {
            "server": server or self.stand.server,
            "certificate-authority": str(self.stand.authority.certificate),
        }
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"client-certificate": "user.pem", "client-key": "user.pem"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.install("config", json.dumps(config))

    def use_contexts(self, **servers: str) -> None:
        """Write a kubeconfig like admin.conf, with a context for each control plane's URL."""
        pem = (self.folder / "user.pem").read_bytes()
        contexts = {f"site-{name.replace('_', '-')}": url for name, url in servers.items()}
        authority = self.stand.authority.certificate.read_bytes()
        self.install("config", kubeconfig(contexts, authority=authority, credential=Credential("a", pem, pem)).decode())

    def store_rollout(self, state: RolloutState, *busy: str, leader: str = "control-2") -> None:
        assignments = dict.fromkeys(busy, Assignment.ACTIVATE)
        rollout = Rollout("a", 2, 0, 10, 600, state=state, assignments=assignments, leader=leader)
        config_map = resource(
            "v1", "ConfigMap", CONFIG_MAP, data={"message": state, "rollout": json.dumps(rollout.document())}
        )
        self.stand.control_plane.call(
            "PATCH", f"{CONFIG_MAPS}/{CONFIG_MAP}", config_map, query={"fieldManager": "test"}, kind=APPLY
        )

    def renew_lease(self, node: str, seconds_ago: int = 0) -> None:
        renewed = datetime.now(UTC) - timedelta(seconds=seconds_ago)
        lease = resource("coordination.k8s.io/v1", "Lease", node, spec={"renewTime": f"{renewed:%FT%T.%fZ}"})
        self.stand.admin.call("PATCH", f"{LEASES}/{node}", lease, query={"fieldManager": "test"}, kind=APPLY)

    def start(self, script: str, nodebake: str = "") -> subprocess.Popen[str]:
        """Start a script. `nodebake` is the shell code that stands for the machine's command."""
        self.install("nodebake", f"#!/bin/sh\n{nodebake}\n")
        command = ["bash", "-ec", f"export HOME=$PWD PATH=$PWD:$PATH KUBECONFIG=$PWD/config; exec 2>&1; {script}"]
        return subprocess.Popen(command, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)

    def run(self, script: str, nodebake: str = "", exit_code: int = 0) -> str:
        process = self.start(script, nodebake)
        output, _ = process.communicate()
        assert process.returncode == exit_code and "Traceback" not in output, output
        return output


@pytest.fixture
def workstation(stand: Stand, binaries: Path, tmp_path: Path) -> Iterator[Workstation]:
    workstation = Workstation(stand, tmp_path)
    workstation.install("kubectl", KUBECTL.format(kubectl=binaries / "kubectl", python=sys.executable))
    workstation.install("kubectl-nodebake", Path(kubectl_plugin.__file__).read_text())
    workstation.log_in("alice", "system:masters")
    stop = threading.Event()
    identity = Identity(stand.authority, tmp_path / "kubelets.pem", "kubelets", "system:masters")
    with closing(Api(stand.server, stand.authority.certificate, identity)) as api:
        kubelets = threading.Thread(target=workstation.run_kubelets, args=[api, stop])
        kubelets.start()
        yield workstation
        try:
            eventually(lambda: not list(stand.admin.items(PODS)), "no pod is left", 30)
        finally:
            stop.set()
            kubelets.join()
    stand.control_plane.call("DELETE", CONFIG_MAPS, query={"fieldSelector": f"metadata.name={CONFIG_MAP}"})
    stand.admin.call("DELETE", LEASES)
    assert not list(stand.admin.items("/apis/batch/v1/jobs"))


def read_until(process: subprocess.Popen[str], text: str) -> None:
    assert process.stdout and any(text in line for line in process.stdout)


def test_blobs_answers_and_the_exit_code_arrive(workstation: Workstation) -> None:
    blob = f"blobs/{'a' * 64}"
    (workstation.folder / "my b").write_text(f'"{blob}"')
    (workstation.folder / "blobs").mkdir()
    (workstation.folder / blob).write_bytes(os.urandom(5_000_000))
    script = "touch blobs/other; yes | kubectl nodebake update --batch 5 'my b'"
    command = f'[ "$(ls blobs/*)" = {blob} ] && cmp {blob} ~/{blob} && read answer && echo "$answer: $*"'
    command += "; echo bad >&2; exit 7"
    output = workstation.run(script, command, 7)
    for text in ("running on control-2", "20% of 5.0 MB", "100%", "y: update ./my b --batch=5\n", "bad\n"):
        assert text in output


def test_only_complete_downloads_are_saved(workstation: Workstation) -> None:
    backup = 'seq 500000 >~/etcd.age; echo "Wrote $HOME/etcd.age. Copy it"'
    workstation.run("kubectl nodebake backup --output copy; cmp copy etcd.age; [ $(stat -c %a copy) = 600 ]", backup)
    workstation.run("kubectl nodebake diagnose; grep logs nodebake-*.tar.gz", 'echo logs >"${2#--output=}"')
    workstation.run("kubectl nodebake restore a/b --output b.tar; grep a/b b.tar", 'echo "$2" >"${3#--output=}"')
    assert "connection has ended" in workstation.run("kubectl nodebake diagnose --output cut", "kill $PPID", 1)
    assert "No such file" in workstation.run("kubectl nodebake backup --output cut", "echo Wrote /gone.age", 1)
    assert not [*workstation.folder.glob("cut"), *workstation.folder.glob(".nodebake*")]


def test_status_says_when_the_kubeconfig_expires(workstation: Workstation) -> None:
    assert "expires" not in workstation.run("kubectl nodebake status"), "this kubeconfig only names a file"
    workstation.use_contexts(control_2=workstation.stand.server)
    end = x509.load_pem_x509_certificate((workstation.folder / "user.pem").read_bytes()).not_valid_after_utc
    assert f"this kubeconfig expires on {end.date()}" in workstation.run("kubectl nodebake status")


def test_a_command_starts_kubectl_three_times(workstation: Workstation) -> None:
    workstation.use_contexts(control_2=workstation.stand.server, control_3=workstation.stand.server)
    workstation.run("mkdir tmp; TMPDIR=$PWD/tmp kubectl nodebake health; rmdir tmp")
    assert len(workstation.kubectl_runs("--namespace=kube-system")) == 3
    assert not Path(f"/proc/{workstation.kubectl_runs('proxy')[0]}").exists()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP, signal.SIGKILL])
def test_the_proxy_is_private_and_ends_with_the_command(workstation: Workstation, number: signal.Signals) -> None:
    """A terminal sends its signals to the whole process group. The fixture checks that the Job is deleted."""
    workstation.kubelets.clear()
    foreground = "env --default-signal setsid"  # a test run in the background inherits an ignored SIGINT
    with workstation.start(f"mkdir tmp; TMPDIR=$PWD/tmp exec {foreground} kubectl nodebake health") as process:
        eventually(lambda: bool(list(workstation.stand.admin.items(PODS))), "the command waits for its pod")
        [path] = workstation.folder.glob("tmp/*/*")
        assert path.is_socket() and not (path.stat().st_mode | path.parent.stat().st_mode) & 0o077
        os.killpg(process.pid, number)
    eventually(lambda: not path.parent.exists(), "the socket is gone", 30)
    assert not Path(f"/proc/{workstation.kubectl_runs('proxy')[0]}").exists()
    if number == signal.SIGKILL:
        workstation.run("kubectl -n kube-system delete jobs --all --wait=false")


@pytest.mark.parametrize("source", ["&0", "/dev/tty"])
def test_a_credential_helper_can_prompt(workstation: Workstation, source: str) -> None:
    version = "client.authentication.k8s.io/v1"
    pem = (workstation.folder / "user.pem").read_text()
    status = {"clientCertificateData": pem, "clientKeyData": pem}
    credential = {"apiVersion": version, "kind": "ExecCredential", "status": status}
    config = json.loads((workstation.folder / "config").read_text())
    config["users"][0]["user"] = {
        "exec": {"apiVersion": version, "command": "helper", "interactiveMode": "IfAvailable"}
    }
    workstation.install("config", json.dumps(config))
    workstation.install("credential.json", json.dumps(credential))
    workstation.install("helper", CREDENTIAL_HELPER.format(source=source))
    output = workstation.run("echo 1234 | script -qec 'kubectl nodebake health' /dev/null", "echo healthy")
    assert output.count("Your PIN:") == 1 and "healthy" in output


def test_a_proxy_that_cannot_start_gives_its_reason(workstation: Workstation) -> None:
    assert 'context "gone" does not exist' in workstation.run("kubectl nodebake health --context gone", exit_code=1)


def test_an_upload_does_not_fill_the_disk(workstation: Workstation) -> None:
    assert "more free space" in workstation.run("truncate -s 15T big; kubectl nodebake images add big", exit_code=1)
    failing_write = "truncate -s 20M big; ulimit -f 2000; kubectl nodebake images add big"
    assert "File too large" in workstation.run(failing_write, exit_code=1)


def test_an_interruption_ends_the_machines_command(workstation: Workstation) -> None:
    command = "trap 'touch ~/withdrawn; exit' TERM; echo preparing; for _ in $(seq 600); do sleep 0.1; done"
    with workstation.start("exec kubectl nodebake reboot --yes", command) as process:
        read_until(process, "preparing")
        process.terminate()
        assert process.wait() == 128 + signal.SIGTERM
    eventually((workstation.folder / "withdrawn").exists, "the plan is withdrawn", 20)


def test_a_rollout_is_followed_through_an_outage_and_a_new_kubeconfig(workstation: Workstation) -> None:
    api = workstation.stand.control_plane
    workstation.store_rollout(RolloutState.UPDATING)
    command = "echo 'Restart the machines? [y/N] The rollout continues if you interrupt'; exec sleep 600"
    with workstation.start("exec kubectl nodebake reboot", command) as process:
        read_until(process, "updating")
        eventually(lambda: not list(api.items(PODS)), "the rollout is followed without a pod", 30)
        workstation.lose_the_server()
        read_until(process, "waiting for the API server")
        workstation.log_in("revoked")
        advice = workstation.run("kubectl nodebake status", exit_code=1)
        assert "old kubeconfig" in advice and "NAME.rotation.conf" in advice
        read_until(process, "waiting for access")
        workstation.store_rollout(RolloutState.FINISHED)
        workstation.log_in("alice", "system:masters")
        read_until(process, "finished")
        assert process.wait() == 0


@pytest.mark.parametrize("words", ["status", "update", "update resume", "update abort", "update rollback --dry-run"])
def test_the_machine_that_is_being_updated_is_avoided(workstation: Workstation, words: str) -> None:
    workstation.use_contexts(control_2=workstation.stand.server, control_3=workstation.stand.server)
    workstation.store_rollout(RolloutState.UPDATING, "control-2")
    output = workstation.run(f"kubectl nodebake {words}; cat last-exec")
    assert "running on control-3" in output and "--context=site-control-3" in output and "paus" not in output


def test_a_rollback_avoids_a_control_plane_whose_api_server_is_down(workstation: Workstation) -> None:
    workstation.use_contexts(control_2="https://127.0.0.1:1", control_3=workstation.stand.server)
    workstation.store_rollout(RolloutState.ABORTED, leader="control-3")
    assert "running on control-3" in workstation.run("kubectl nodebake update rollback")
    assert "refused" in workstation.run("kubectl nodebake update rollback --context site-control-2", exit_code=1)


def test_the_next_machine_is_tried_if_no_pod_starts(workstation: Workstation) -> None:
    workstation.kubelets.remove("control-2")
    workstation.run("sed -i 's/^START_S = 120/START_S = 10/' kubectl-nodebake")
    output = workstation.run("echo y | kubectl nodebake update rollback", 'read answer; echo "$answer: $*"')
    assert "no pod has started on control-2" in output and output.count("y: update rollback") == 1


@pytest.mark.parametrize("dead_for_s", [0, 66])
def test_a_living_server_answers_while_a_dead_one_is_still_ready(workstation: Workstation, dead_for_s: int) -> None:
    """The dead control-2 has the current context. Its address never answers, and its pods never start."""
    workstation.kubelets.remove("control-2")
    workstation.renew_lease("control-2", dead_for_s)
    workstation.renew_lease("control-3")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        workstation.use_contexts(
            control_2=f"https://127.0.0.1:{silent.getsockname()[1]}", control_3=workstation.stand.server
        )
        started = time.monotonic()
        output = workstation.run("kubectl nodebake status", "echo healthy")
    assert time.monotonic() - started < kubectl_plugin.START_S / 2
    assert output.endswith("running on control-3\nhealthy\n")
    assert ("running on control-2" in output) == (dead_for_s == 0)


def test_a_slow_machine_is_not_taken_for_a_dead_one(workstation: Workstation) -> None:
    workstation.kubelets.clear()
    workstation.run("sed -i 's/^SILENT_S = 15/SILENT_S = 4/' kubectl-nodebake")
    workstation.renew_lease("control-2")
    with workstation.start("kubectl nodebake status", "echo healthy") as process:
        read_until(process, "running on control-2")
        for _ in range(24):
            workstation.renew_lease("control-2")
            time.sleep(0.5)
        workstation.kubelets.add("control-2")
        assert process.communicate()[0] == "healthy\n"


def test_a_rollback_outlasts_the_update_of_its_only_machine(workstation: Workstation) -> None:
    """The update cuts every connection to the machine, and then stops the API server."""
    workstation.store_rollout(RolloutState.UPDATING, "control-2")
    command = '[ -e ~/updated ] || { kill $PPID; exit; }; read answer; echo "$answer: $*"'
    with workstation.start("exec kubectl nodebake update rollback --node control-2 <<<y", command) as process:
        read_until(process, "connection has ended")
        read_until(process, "connection has ended")
        assert (workstation.folder / "last-exec").read_text().endswith("update pause\n")
        workstation.store_rollout(RolloutState.PAUSED, "control-2")
        read_until(process, "waiting for control-2")
        workstation.lose_the_server()
        read_until(process, "waiting for the API server")
        (workstation.folder / "updated").touch()
        workstation.store_rollout(RolloutState.PAUSED)
        workstation.log_in("alice", "system:masters")
        read_until(process, "y: update rollback")
        assert process.wait() == 0


def test_without_an_api_server_or_a_kubelet_it_names_the_console(workstation: Workstation) -> None:
    assert "console or with SSH" in workstation.run("kubectl nodebake status --node control-1", exit_code=1)
    workstation.log_in("alice", server="https://127.0.0.1:1")
    problem, remedy = workstation.run("kubectl nodebake status", exit_code=1).splitlines()
    assert "refused" in problem and "console or with SSH" in remedy


def test_an_editor_of_a_namespace_gets_nothing(workstation: Workstation) -> None:
    """The editor may even read Nodes, DaemonSets and ConfigMaps, and tries the plug-in's pod in the own namespace."""
    workstation.run(
        "kubectl create rolebinding eve --clusterrole=edit --user=eve;"
        "kubectl create clusterrole look --verb=get,list --resource=nodes,daemonsets,configmaps;"
        "kubectl create clusterrolebinding look --clusterrole=look --user=eve"
    )
    workstation.log_in("eve")
    workstation.run("until kubectl auth can-i create pods && kubectl get nodes; do sleep 0.2; done")
    assert "jobs.batch is forbidden" in workstation.run("kubectl nodebake status", exit_code=1)
    job = kubectl_plugin.job("copy", workstation.stand.found(f"{NODES}/control-2"), "pause")
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": job["metadata"], **job["spec"]["template"]}
    workstation.install("pod.json", json.dumps(pod))
    assert "violates PodSecurity" in workstation.run("kubectl create --validate=false -f pod.json", exit_code=1)


@pytest.mark.needs("root", "helm")
def test_root_on_a_control_plane_needs_no_kubeconfig(workstation: Workstation) -> None:
    machine = workstation.stand.machine
    config = machine.path("/etc/kubernetes/root.conf")
    config.write_text(re.sub("command: .*", "command: nodebake", config.read_text()))
    authority = workstation.stand.authority
    agent = "from nodebake.protocol import paths; from nodebake.agent.cli.main import main;"
    agent += f"paths.KUBERNETES_CA = '{authority.certificate}'; paths.KUBERNETES_CA_KEY = '{authority.key}'; main()"
    login = f"unset KUBECONFIG HTTPS_PROXY https_proxy; . {machine.path('/etc/profile.d/nodebake-kubectl.sh')}"
    script = f"{login}; SUDO_USER=bob kubectl auth whoami; helm list"
    assert "nodebake:login:bob" in workstation.run(script, f'exec {sys.executable} -c "{agent}" "$@"')
