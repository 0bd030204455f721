"""Build a small site that uses most keys at once, from fake components."""

import json
from pathlib import Path

import pytest
import yaml

from nodebake.builder.artifacts import node as node_recipe
from nodebake.builder.artifacts.charts import RELEASES
from nodebake.builder.checks import closure
from nodebake.builder.commands.validate import run_checks
from nodebake.builder.tasks import nodefiles
from nodebake.builder.tasks.prepare import prepare_build
from tests.support import samples
from tests.support.applications import charts
from tests.support.builder import artifacts
from tests.support.builder.build_host import Host
from tests.support.security.certificates import private_ca

CLUSTER_FILE = """\
apiVersion: nodebake/v1
name: fra1
kubernetes:
  version: v1.36.8
  virtualIP: 10.20.0.10
  controlPlaneEndpoint: api.fra1.example.internal:6443
  apiServer:
    certSANs: [api.fra1.example.internal, 127.0.0.1]
    extraArgs: {service-node-port-range: 30000-32000}
    authentication:
      jwt:
        - issuer: {url: "https://sso.example.internal/realms/k8s", audiences: [kubernetes]}
          claimMappings: {username: {claim: email, prefix: "oidc:"}}
kubelet: {config: {serializeImagePulls: false}}
operatingSystem:
  trustedCAs: [corp-ca.pem]
  sysctls: {net.core.rmem_max: "67108864"}
  kernelModules: [nvme_tcp]
helmCharts:
  - {name: shop, chart: charts/shop-1.4.0.tgz, namespace: shop, valuesFile: values/shop.yaml}
machineNetwork:
  subnet: 10.20.0.0/24
  gateway: 10.20.0.1
  nameservers: [10.20.0.2, 10.20.0.3]
  ntp: [10.20.0.2]
  interface: vlan20
  netplan:
    ethernets: {eno1: {}, eno2: {}, ens2: {mtu: 9000, optional: true}}
    bonds: {bond0: {interfaces: [eno1, eno2], parameters: {mode: 802.3ad}}}
    vlans: {vlan20: {id: 20, link: bond0}}
  routes: [{to: 10.50.0.0/16, via: 10.20.0.254}]
access:
  machineUsers:
    - {name: ops, sshAuthorizedKeys: ["SSH_KEY"]}
nodes:
  - {name: cp-1.fra1.example.internal, role: control-plane, address: 10.20.0.11, serial: S001}
  - {name: cp-2.fra1.example.internal, role: control-plane, address: 10.20.0.12, serial: S002}
  - {name: cp-3.fra1.example.internal, role: control-plane, address: 10.20.0.13, serial: S003}
pools:
  - name: worker
    role: worker
    count: 4
    firstAddress: 10.20.0.21
    labels: {topology.kubernetes.io/zone: hall-1, node-role.kubernetes.io/worker: ""}
    extraNetworks: [{subnet: 10.30.0.0/24, firstAddress: 10.30.0.21, interface: ens2}]
    operatingSystem:
      disks: [{device: /dev/disk/by-path/pci-0000:3b:00.0-nvme-1, filesystem: xfs, mountPoint: /srv/data}]
    volumes: [{name: data, path: /srv/data, size: 900Gi}]
  - name: gpu
    role: worker
    count: 2
    firstAddress: 10.20.0.31
    labels: {node-role.kubernetes.io/gpu: ""}
    taints: ["nvidia.com/gpu=present:NoSchedule"]
    operatingSystem:
      files: [{path: /etc/containerd/conf.d/gpu.toml, source: files/gpu.toml, restart: [containerd]}]
addons: {storageClasses: [local-nvme]}
"""
GPU_RUNTIME = "[plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.nvidia]\n"
Machines = dict[str, dict[str, str]]  # name of a machine -> path -> text of its node file


def write_site(host: Host) -> Path:
    """Write the cluster file and the files that it names. Return the cluster file."""
    for folder in ("charts", "files", "values"):
        (host.root / folder).mkdir()
    charts.package(host.root / "charts/shop-1.4.0.tgz", charts.job("shop", "shop:1"), version="1.4.0")
    private_ca(host.root, "corp.example.internal")[0].rename(host.root / "corp-ca.pem")
    host.file("files/gpu.toml", GPU_RUNTIME)
    host.file("values/shop.yaml", "replicas: 2\n")
    return host.file("fra1.yaml", CLUSTER_FILE.replace("SSH_KEY", samples.SSH_KEY))


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Machines:
    """The node files of the last machine of each kind. They have passed the closure check with their payloads."""
    host = Host(tmp_path_factory.mktemp("fra1"))
    build = host.create_build(write_site(host))
    assert not run_checks(build).errors
    prepare_build(build)
    cluster = build.cluster
    parts = artifacts.Parts(host.root / "parts", addons=True)
    parts.binaries["helm"] = [parts.binary("helm", "helm")]
    packages = nodefiles.chart_packages(build, {})
    texts = {}
    for node in map(cluster.node, ("cp-3.fra1.example.internal", "worker-4", "gpu-2")):
        built = artifacts.fake_payload(host.root, cluster, node, parts)
        files = node_recipe.settings(cluster, node.role, parts.references)
        files += node_recipe.own_files(cluster, node, build.secrets, built, image=parts.references, packages=packages)
        payload = closure.check_payload(parts.payload(cluster, node), cluster, node.role, node.arch, parts.images)
        closure.check_machine(payload, cluster, node, files)
        texts[node.name.partition("-")[0]] = {file.path: (file.data or b"").decode("latin-1") for file in files}
    return texts


@pytest.mark.parametrize(
    ("text", "kinds"),
    [
        ("v1.36.8", "cp worker gpu"),
        ("--service-node-port-range=30000-32000", "cp"),
        ("https://sso.example.internal/realms/k8s", "cp"),
        ("serializeImagePulls", "cp worker gpu"),
        ("net.core.rmem_max = 67108864", "cp worker gpu"),
        ("nvme_tcp", "cp worker gpu"),
        (samples.SSH_KEY, "cp worker gpu"),
        ("802.3ad", "cp worker gpu"),
        ("10.50.0.0/16", "cp worker gpu"),
        ("10.30.0.24/24", "worker"),
        ("00.0-nvme-1", "worker"),
        (GPU_RUNTIME, "gpu"),
    ],
)
def test_a_setting_reaches_only_its_machines(text: str, kinds: str, machines: Machines) -> None:
    assert [kind for kind, files in machines.items() if text in "".join(files.values())] == kinds.split()


def test_control_planes_know_the_release_and_the_pools(machines: Machines) -> None:
    assert yaml.safe_load(json.loads(machines["cp"][RELEASES])["shop/shop"]["values"]) == {"replicas": 2}
    kubelets = {
        entry["name"]: entry for entry in json.loads(machines["cp"]["/etc/nodebake/inventory.json"])["kubelets"]
    }
    assert len(kubelets) == 9
    assert kubelets["gpu-2"]["taints"] == ["nvidia.com/gpu=present:NoSchedule"]
    assert kubelets["worker-4"]["labels"]["node-role.kubernetes.io/worker"] == ""
