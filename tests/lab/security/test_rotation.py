"""Replace all keys and certificates of a running cluster with one bundle, and use an ISO from before."""

import base64
import json
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.model.resources import resource
from nodebake.protocol import paths
from tests.conftest import Project
from tests.lab.harness import checks, updates, workload
from tests.lab.harness.checks import get
from tests.lab.harness.lab import Lab
from tests.lab.harness.operators import Operator
from tests.lab.harness.scenario import (
    BOOT,
    Baker,
    etcdctl,
    install,
    report,
    run_steps,
    stored_writes,
    switched_on,
    wait_healthy,
    writing,
)
from tests.support.builder.doit_runs import last_bundle

AUTHORITIES = [
    f"/etc/kubernetes/pki/{name}-ca.crt" for name in ("kubernetes", "kubelet-serving", "etcd", "front-proxy")
]


@dataclass(frozen=True)
class Rotation:
    """A running cluster, and its state before the rotation.

    Attributes:
        kubeconfig: A copy of the administrator's kubeconfig.
        token: The token in the Secret `lasting`.
        authorities: The certificates of the CAs, in PEM.
        backup: The path of a backup on the etcd machine.
        age_keys: The backup key and the workers' key, one per line.
    """

    lab: Lab
    project: Project
    kubeconfig: Path
    token: str
    authorities: list[str]
    backup: str
    age_keys: str


class PluginUser(Operator):
    """Starts the update with the old kubeconfig, and replaces that file when the plug-in asks."""

    def update(self) -> str:
        lab = self.lab
        shutil.copyfile(lab.admin_conf, lab.folder / "used.conf")
        self.project.doit("update", f"cluster={lab.cluster.file}")
        bundle = last_bundle(lab.build)
        updates.carry(lab.machine("control-1"), bundle)  # for later steps
        script = f"""
            kubectl nodebake update {bundle} --kubeconfig=used.conf 2>&1 | while read -r line; do
                echo "$line"
                if [[ $line == *"waiting for access"* ]]; then cp {lab.build}/admin.rotation.conf used.conf; fi
            done
        """
        result = lab.namespaces.run(lab.workstation(script), check=False, stdin="y\n", timeout=2 * updates.WHOLE)
        assert result.returncode == 0 and "finished" in result.stdout.partition("waiting for access")[2], result.stdout
        return result.stdout


def test_all_keys_are_replaced_on_each_role(bake: Baker) -> None:
    with switched_on(bake, "roles") as lab:
        install(lab)
        run_steps(
            prepare(lab, bake.project),
            rotate_while_a_pod_writes,
            check_that_nothing_trusts_the_old_cas,
            check_kubelets_and_metrics,
            check_that_only_new_tokens_are_accepted,
            check_that_the_new_key_encrypts_all_secrets,
            check_that_the_old_keys_cannot_come_back,
            check_that_the_old_age_keys_open_nothing_new,
            use_the_first_iso,
            use_a_new_iso_and_an_older_backup,
            roll_back_after_the_restore,
        )


def test_a_control_plane_from_its_first_iso_gets_the_new_keys_from_its_peers(bake: Baker) -> None:
    with switched_on(bake, "lifecycle") as lab:
        first_iso = shutil.copyfile(lab.build / "seeds/control-3.iso", lab.folder / "first.iso")
        install(lab)
        create_token = ("create", "token", "default", "--duration=4h")
        old_token = lab.wait(lambda: lab.kubectl(*create_token).stdout.strip(), 60, "the ServiceAccount exists")
        context = f"--context={lab.cluster.name}-control-3"
        assert is_accepted(lab, old_token, context)
        Operator(lab, bake.project).follow("rotate-cluster-keys")
        new_token = lab.kubectl(*create_token).stdout.strip()
        lab.kubectl("create", "secret", "generic", "new", "--from-literal=key=value")
        lab.machine("control-3").crash()
        plane = lab.reinstall("control-3")
        plane.insert(first_iso)

        plane.power_on()

        wait_healthy(plane)
        assert "this machine is behind" in plane.run("journalctl -u nodebake-update").stdout
        assert is_accepted(lab, new_token, context) and not is_accepted(lab, old_token, context)
        assert lab.kubectl("get", "secret/new", "-ojsonpath={.data.key}", context).stdout == "dmFsdWU="


def test_a_rotation_after_a_theft_is_rolled_back_and_finished_without_a_login(bake: Baker) -> None:
    """The rollback begins while the only control plane installs round 1, where neither admin.conf works."""
    bake.write("single", "addons: {metricsServer: false}")
    bake.run("single")
    with switched_on(bake, "single") as lab:
        install(lab)
        wait_healthy(lab.machine("only"))
        shutil.copyfile(lab.admin_conf, lab.folder / "stolen.conf")
        bake.project.doit("rekey", "ca", "admin.conf", f"cluster={lab.cluster.file}")
        bake.project.doit("update", f"cluster={lab.cluster.file}")
        script = f"""
            exec 2>&1
            kubectl nodebake update {last_bundle(lab.build)} --yes --canary=10 --kubeconfig=stolen.conf &
            trap "kill $!" EXIT
            export KUBECONFIG={lab.build}/admin.rotation.conf
            until kubectl -n kube-system get cm/nodebake-update -o jsonpath={{.data.rollout}} 2>&1 |
                grep -F '"only": "activate"'; do kill -0 $!; sleep 0.5; done
            until echo y | kubectl nodebake update rollback --canary=10 2>&1 | tee rollback.log; do
                head -1 rollback.log | grep 'cannot read' # no command starts while the only API server is down
            done
            kubectl get nodes --kubeconfig=stolen.conf && exit 1
            kubectl get nodes --kubeconfig={lab.admin_conf} && exit 1
            kubectl nodebake update reapply --yes --canary=10
            kubectl get nodes --kubeconfig={lab.admin_conf}
        """
        result = lab.namespaces.run(lab.workstation(script), check=False, timeout=updates.WHOLE)
        print(result.stdout)
        assert result.returncode == 0
        for text in ("waiting for access", "pausing the rollout", "finished rolling back", "change to NAME.conf"):
            assert text in result.stdout


def prepare(lab: Lab, project: Project) -> Rotation:
    """Create a pod, a token and a Secret, and make a backup."""
    secret = resource("v1", "Secret", "lasting", type="kubernetes.io/service-account-token")
    secret["metadata"]["annotations"] = {"kubernetes.io/service-account.name": "default"}
    checks.apply(lab, *workload.web())
    checks.wait_pods(lab, "app=web", 1)  # now the ServiceAccount exists
    checks.apply(lab, secret)
    lab.kubectl("create", "rolebinding", "edit", "--clusterrole=edit", "--serviceaccount=default:default")
    lab.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")
    token = lab.wait(lambda: lasting_token(lab), 60, "the Secret has a token")
    shutil.copyfile(lab.build / "seeds/control-1.iso", lab.folder / "first.iso")
    kubeconfig = shutil.copyfile(lab.admin_conf, lab.folder / "old.conf")
    authorities = list(map(lab.machine("control-1").read, AUTHORITIES))
    [backup] = re.findall(r"/\S+\.age", lab.machine("etcd-1").run("nodebake backup 2>&1").stdout)
    age_keys = lab.machine("control-1").run("cat", paths.ETCD_BACKUP_KEY, paths.WORKERS_KEY).stdout
    return Rotation(lab, project, kubeconfig, token, authorities, backup, age_keys)


def rotate_while_a_pod_writes(rotation: Rotation) -> None:
    """The client reads the CA once, and the token of a real pod once in a minute. It must still work at the end.

    Some writes fail, because the only control plane restarts.
    """
    lab = rotation.lab
    [pod] = checks.wait_pods(lab, "app=web", 1)
    token = lab.machine("worker-1").run(f"ls /var/lib/kubelet/pods/{pod['metadata']['uid']}/volumes/*/*/token").stdout
    containers = checks.web_containers(lab)
    with writing(lab, "worker-1", token.strip()) as load:
        rotation.project.doit("rekey", "etcd-1", "control-1", "admin.conf", f"cluster={lab.cluster.file}")
        PluginUser(lab, rotation.project).follow("rotate-cluster-keys")
        written = len(stored_writes(lab))
        lab.wait(lambda: len(stored_writes(lab)) > written, 90, "the client writes after the rotation")
    report(f"{len(load.acknowledged)} writes acknowledged, {len(load.failed)} failed, longest gap {load.longest:.1f} s")
    assert load.acknowledged <= stored_writes(lab), "an acknowledged write is gone"
    assert not [error for _, error in load.failed if "CERTIFICATE" in error]
    assert checks.web_containers(lab) == containers


def check_that_nothing_trusts_the_old_cas(rotation: Rotation) -> None:
    lab = rotation.lab
    assert "logged in" in lab.kubectl("get", "--raw=/api", f"--kubeconfig={rotation.kubeconfig}", check=False).stderr
    texts = [lab.kubectl("get", "configmaps,apiservices", "-A", "-l=app!=writer", "-ojson").stdout]
    texts += [machine.run("find /etc -name '*-ca.crt' -exec cat {} +").stdout for machine in lab.machines.values()]
    assert not [pem for pem in rotation.authorities if pem.splitlines()[1] in "".join(texts)]


def check_kubelets_and_metrics(rotation: Rotation) -> None:
    lab = rotation.lab
    for node in lab.cluster.kubelets:
        wait_healthy(lab.machine(node.name))
        assert lab.kubectl("get", f"--raw=/api/v1/nodes/{node.name}/proxy/healthz").stdout == "ok"
    # Kubelets in containers report no memory, so the list is empty. It still needs both certificates to be accepted.
    lab.wait(lambda: get(lab, "nodes.metrics.k8s.io"), 120, "metrics-server answers")
    log = lab.kubectl("logs", "-n=nodebake-metrics", "deployment/metrics-server").stdout
    # A starting metrics-server rejects clients until it has loaded their CAs. Its answer shows that it has done so.
    other_lines = [line for line in log.splitlines() if "Unable to authenticate the request" not in line]
    assert other_lines and not any("x509" in line for line in other_lines)


def check_that_only_new_tokens_are_accepted(rotation: Rotation) -> None:
    lab = rotation.lab
    assert is_accepted(lab, lasting_token(lab)) and not is_accepted(lab, rotation.token)
    find_tokens = "find /var/lib/kubelet/pods -type l -name token -exec awk 1 {} +"
    tokens = lab.machine("worker-1").run(find_tokens).stdout.split()
    assert tokens and all(is_accepted(lab, token) for token in tokens)


def check_that_the_new_key_encrypts_all_secrets(rotation: Rotation) -> None:
    lab = rotation.lab
    keys = etcdctl(lab.machine("etcd-1"), "get --prefix /registry/secrets/ | grep -ao 'secretbox:v1:[^:]*'")
    [key] = set(keys.split())
    assert key.startswith("secretbox:v1:baked-2-")
    assert get(lab, "secret/kept")["data"] == {"key": "dmFsdWU="}


def check_that_the_old_keys_cannot_come_back(rotation: Rotation) -> None:
    """Neither the same bundle nor a rollback repeats or undoes a round."""
    plane = rotation.lab.machine("control-1")
    output = plane.run(f"nodebake update {updates.BUNDLE} --yes", timeout=BOOT).stdout
    [unchanged] = re.findall("unchanged: (.*)", output)
    assert set(unchanged.split(", ")) == set(rotation.lab.machines) and "round" not in output, output
    for argument in ("rollback", updates.BUNDLE):
        plane.run(f"nodebake update {argument} --yes --canary=10", timeout=updates.WHOLE)
        check_that_nothing_trusts_the_old_cas(rotation)
        check_that_only_new_tokens_are_accepted(rotation)


def check_that_the_old_age_keys_open_nothing_new(rotation: Rotation) -> None:
    """The worker has had all rounds, although the control plane has begun the first round with the old key."""
    lab = rotation.lab
    member = lab.machine("etcd-1")
    [backup] = re.findall(r"/\S+\.age", member.run("nodebake backup 2>&1").stdout)
    decrypt = f"{paths.PROGRAMS}/age --decrypt -i - -o /dev/null"
    member.run(f"{decrypt} {rotation.backup}", stdin=rotation.age_keys)
    assert "no identity matched" in member.run(f"{decrypt} {backup}", stdin=rotation.age_keys, check=False).stderr
    current, retired = lab.machine("control-1").read(paths.WORKERS_KEY).split()
    assert current not in rotation.age_keys and retired in rotation.age_keys


def use_the_first_iso(rotation: Rotation) -> None:
    """The only control plane has no peer to catch up from. It must stay out of service, and say what to do."""
    lab = rotation.lab
    lab.machine("control-1").crash()
    plane = lab.reinstall("control-1")
    plane.insert(lab.folder / "first.iso")
    plane.power_on()
    plane.wait(lambda: "the API server is out of service" in plane.console, BOOT, "the console names the problem")
    assert plane.run("systemctl show --property=MainPID --value kube-apiserver").stdout == "0\n"
    plane.run("nodebake", "apply", updates.copy_tarball(plane, lab.build / "nodes/control-1.tar"), timeout=BOOT)
    token = lab.wait(lambda: lasting_token(lab), 60, "the API answers")
    assert is_accepted(lab, token) and not is_accepted(lab, rotation.token)


def use_a_new_iso_and_an_older_backup(rotation: Rotation) -> None:
    lab = rotation.lab
    lab.machine("control-1").crash()
    lab.reinstall("control-1")
    install(lab, "control-1")
    member = lab.machine("etcd-1")
    end_cluster = f"--end-cluster={member.read(paths.ETCD_JOINED_CLUSTER)}"
    member.run("nodebake", "recover", rotation.backup, "--yes", end_cluster, timeout=BOOT)
    lab.wait(lambda: lasting_token(lab) == rotation.token, BOOT, "the API has the objects of the backup")
    assert lab.wait(lambda: get(lab, "secret/kept"), 60, "the API answers")["data"] == {"key": "dmFsdWU="}


def roll_back_after_the_restore(rotation: Rotation) -> None:
    """The backup has the old keys' state, and the control plane has lost all bundles. The keys must stay new."""
    lab = rotation.lab
    for machine in lab.machines.values():
        wait_healthy(machine)
    output = lab.machine("control-1").run("nodebake update rollback --yes --canary=10", timeout=updates.WHOLE).stdout
    assert "only machines" not in output and "finished rolling back" in output, output
    assert "logged in" in lab.kubectl("get", "--raw=/api", f"--kubeconfig={rotation.kubeconfig}", check=False).stderr
    assert not is_accepted(lab, rotation.token)


def lasting_token(lab: Lab) -> str:
    return base64.b64decode(get(lab, "secret/lasting").get("data", {}).get("token", "")).decode()


def is_accepted(lab: Lab, token: str, *options: str) -> bool:
    review = resource("authentication.k8s.io/v1", "TokenReview", "review", spec={"token": token})
    command = ("create", "-f-", "-ojsonpath={.status.authenticated}", *options)
    return lab.kubectl(*command, stdin=json.dumps(review)).stdout == "true"
