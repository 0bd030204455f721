"""Names with dots, labels of roles and 127.0.0.1, as cluster files of other installers have them."""

from pathlib import Path

import pytest

from nodebake.agent.controller.nodes import csr_rules
from nodebake.agent.kube.client import MERGE
from nodebake.agent.kube.client_certificates import Authority, issue
from nodebake.agent.kube.resources import NODES
from nodebake.builder.credentials import certificates
from nodebake.builder.util.errors import BakeError
from tests.conftest import copy_project
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import cluster, errors, load, merged, node
from tests.support.builder.rendered import texts
from tests.support.kubernetes import plane
from tests.support.machines.layout import on_loopback

pytestmark = pytest.mark.gate

PLANE = "cp-1.fra1.example.internal"
WORKER = "gpu-1.fra1.example.internal"
TEXT = f"""\
apiVersion: nodebake/v1
name: c
machineNetwork: {{subnet: 192.168.10.0/24, interface: eno1}}
kubernetes: {{apiServer: {{certSANs: [127.0.0.1]}}}}
access: {{sshHostKeys: baked}}
addons: {{metricsServer: false, localStorage: false}}
nodes:
  - {{name: {PLANE}, role: control-plane, address: 192.168.10.11}}
  - {{name: {WORKER}, role: worker, address: 192.168.10.21, labels: {{node-role.kubernetes.io/gpu: "", rack: a}}}}
"""


def test_the_kubelet_gets_no_label_of_a_role(tmp_path: Path) -> None:
    loaded = load(tmp_path, TEXT)
    assert "NODE_LABELS='rack=a'\n" in texts(loaded, loaded.node(WORKER))["/etc/nodebake/settings.env"]


def test_a_worker_cannot_have_the_label_of_a_control_plane(tmp_path: Path) -> None:
    [error] = errors(tmp_path, cluster(node('labels: {node-role.kubernetes.io/control-plane: ""}')))
    assert "its role is worker" in error[2]


def test_a_node_with_dots_gets_its_certificate_and_its_role(binaries: Path, tmp_path: Path) -> None:
    with plane.begun(tmp_path, binaries, on_loopback(load(tmp_path, TEXT))) as (stand, _):
        plane.eventually(lambda: plane.is_ready(stand.admin), "the API server is ready")
        with stand.daemon(stand.artifact(1), node=PLANE):
            stand.applied(1)
            stand.ask("first", plane.request_pem(f"{csr_rules.NODE_USER_PREFIX}{WORKER}"), token=stand.bearer(WORKER))
            assert stand.outcome("first")[0] == "Approved"
            stand.register(WORKER)
            plane.eventually(lambda: "node-role.kubernetes.io/gpu" in stand.labels(WORKER), "the Node has its role")


def test_labels_and_taints_follow_the_inventory(binaries: Path, tmp_path: Path) -> None:
    text = TEXT.replace("rack: a}", 'rack: a}, taints: ["old=1:NoSchedule", "changed=1:NoSchedule"]')
    with plane.begun(tmp_path, binaries, on_loopback(load(tmp_path, text))) as (stand, _):
        plane.eventually(lambda: plane.is_ready(stand.admin), "the API server is ready")
        path = f"{NODES}/{WORKER}"

        def taints() -> dict[str, str]:
            items = stand.admin.call("GET", path)["spec"].get("taints", [])
            return {item["key"]: item.get("value", "") for item in items if "/" not in item["key"]}

        with stand.daemon(stand.artifact(1), node=PLANE):
            stand.applied(1)
            stand.register(WORKER)
            plane.eventually(lambda: taints() == {"old": "1", "changed": "1"}, "the Node has its taints")
        mine = [*stand.admin.call("GET", path)["spec"]["taints"], {"key": "mine", "effect": "NoSchedule"}]
        stand.admin.call("PATCH", path, {"metadata": {"labels": {"mine": ""}}, "spec": {"taints": mine}}, kind=MERGE)
        later = TEXT.replace(", rack: a}", '}, taints: ["changed=2:NoSchedule", "new:NoSchedule"]')
        with stand.daemon(stand.artifact(2, cluster=on_loopback(load(tmp_path, later))), node=PLANE):
            plane.eventually(lambda: taints() == {"changed": "2", "new": "", "mine": ""}, "the taints are changed")
            assert "rack" not in stand.labels(WORKER)
            assert {"mine", "node-role.kubernetes.io/gpu"} <= stand.labels(WORKER).keys()


@pytest.mark.usefixtures("binaries")
def test_names_with_dots_are_built_compared_and_verified(tmp_path: Path) -> None:
    """The cluster has no kube-proxy, so that the closure check sees such a payload too."""
    project = copy_project(tmp_path)
    file = project.clusters / "c.yaml"
    file.write_text(merged(TEXT, "kubernetes: {kubeProxy: false}"))
    project.remember("c")
    project.doit(f"cluster={file}")
    project.doit(f"cluster={file}", "verify", f"build/c/seeds/{PLANE}.iso", f"build/c/nodes/{WORKER}.tar")
    file.write_text(merged(TEXT, "kubernetes: {kubeProxy: false}\nkubelet: {config: {eventBurst: 9}}"))
    output = project.doit(f"cluster={file}", "diff").stdout
    assert WORKER in output and "restarts kubelet" in output
    project.doit(f"cluster={file}", "update")
    file.write_text(TEXT)
    assert (
        "cannot change kubernetes.kubeProxy of a running cluster" in project.doit(f"cluster={file}", fails=True).stdout
    )


def test_a_control_plane_has_only_names_for_which_it_can_issue_a_certificate(tmp_path: Path) -> None:
    host = Host(tmp_path)
    build = host.create_build(host.file("ha.yaml", FILE.replace("control-1", "a" * 52)))
    for file in certificates.for_node(build.cluster, build.cluster.nodes[0], build.secrets):
        (tmp_path / Path(file.path).name).write_bytes(file.data or b"")
    authority = Authority(tmp_path / "kubernetes-ca.crt", tmp_path / "kubernetes-ca.key")
    assert issue(authority, f"system:node:{'a' * 52}", "system:nodes", build.now, build.now)
    with pytest.raises(ValueError, match="64"):
        issue(authority, f"system:node:{'a' * 53}", "system:nodes", build.now, build.now)
    with pytest.raises(BakeError, match=r"ha.yaml:6:\d+: .* too long for the certificate of a control plane"):
        host.create_build(host.file("ha.yaml", FILE.replace("control-1", "a" * 53)))
