"""Compare a node with what other projects expect of it (networks.md). None of them runs here."""

import json
import re
import shutil
import subprocess
import tomllib
from pathlib import Path, PurePosixPath
from typing import Any

import pytest
import yaml

from nodebake.builder.model.cluster import Cluster
from nodebake.builder.sources.components import load_components
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.portable_yaml import LOADER
from tests.support import samples, upstream
from tests.support.builder.rendered import texts
from tests.support.manual import runbook

BARE = samples.ha(pod_network="none")
CONTAINERD = "/etc/containerd/config.toml"
TMPFILES = "/etc/tmpfiles.d/nodebake-worker.conf"
CALICO = "manifests/calico-v3.31.7.yaml"
MULTUS = "manifests/multus-v4.3.0.yaml"
LONGHORN = "charts/longhorn-1.6.0.tgz"


def worker_files(cluster: Cluster = BARE) -> dict[str, str]:
    return texts(cluster, cluster.workers[0])


def objects_of(name: str) -> list[Object]:
    text = upstream.rendered("app", name) if name.startswith("charts/") else upstream.file(name).read_text()
    return [item for item in yaml.load_all(text, Loader=LOADER) if item]


def pods_of(name: str) -> list[Object]:
    workloads = [item for item in objects_of(name) if item["kind"] in ("DaemonSet", "Deployment", "Job")]
    return [item["spec"]["template"]["spec"] for item in workloads]


def documented(heading: str) -> set[str]:
    """Return the paths in one section of the reference."""
    section = runbook.section("host-paths").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return set(re.findall(r"`(/[^`]+)`", section))


def cni_settings() -> dict[str, Any]:
    settings: dict[str, Any] = tomllib.loads(worker_files()[CONTAINERD])["plugins"]["io.containerd.cri.v1.runtime"]
    return dict(settings["cni"])


@pytest.mark.parametrize("name", [CALICO, MULTUS, pytest.param(LONGHORN, marks=pytest.mark.built)])  # it needs helm
def test_every_host_path_is_there_when_a_pod_starts(name: str) -> None:
    files = worker_files()
    folders = re.findall(r"^d (\S+) 0755 root root ", files[TMPFILES], re.MULTILINE)
    volumes = [volume["hostPath"] for pod in pods_of(name) for volume in pod.get("volumes", ()) if "hostPath" in volume]
    assert volumes
    for volume in volumes:
        path = volume["path"].rstrip("/")
        if path in documented("Paths that Nodebake configures"):
            assert path in folders
        elif path not in documented("Operating system paths"):
            assert path in documented("Paths created on demand")
            assert volume.get("type", "") in ("", "DirectoryOrCreate", "FileOrCreate"), path
            assert not [file for file in files if PurePosixPath(file).is_relative_to(path)]


@pytest.mark.parametrize("name", [CALICO, MULTUS])
def test_pod_networks_install_their_files_where_containerd_looks(name: str) -> None:
    [pod] = [pod for pod in pods_of(name) if pod.get("hostNetwork")]
    host_paths = {volume["name"]: volume.get("hostPath", {}).get("path") for volume in pod["volumes"]}
    targets = {
        mount["mountPath"]: host_paths[mount["name"]]
        for container in (*pod["initContainers"], *pod["containers"])
        for mount in container["volumeMounts"]
    }
    assert targets["/host/opt/cni/bin"] == cni_settings()["bin_dirs"][0]
    assert targets["/host/etc/cni/net.d"] == cni_settings()["conf_dir"]


def test_the_payload_has_the_reference_plugins_that_calico_calls() -> None:
    [config] = [item["data"]["cni_network_config"] for item in objects_of(CALICO) if item["kind"] == "ConfigMap"]
    plugins = {plugin["type"] for plugin in json.loads(config.replace("__CNI_MTU__", "0"))["plugins"]}
    assert plugins - set(load_components()["cni-plugins"].files) == {"calico"}


@pytest.mark.parametrize("unit", ["containerd.service", "kubelet.service"])
def test_mounts_of_pods_reach_the_host(unit: str) -> None:
    """With one of these settings, systemd gives a unit its own mount namespace: see systemd.exec(5), PrivateMounts=."""
    settings = r"^(Private\w+|Protect\w+|\w+Paths|\w+Directories|Mount\w+|Root\w+|TemporaryFileSystem|DynamicUser)="
    parts = [text for path, text in worker_files().items() if path.startswith(f"/etc/systemd/system/{unit}")]
    assert parts
    assert re.findall(settings, "".join(parts), re.MULTILINE) == []


def test_the_kubelet_keeps_its_default_paths() -> None:
    """Longhorn reads --root-dir from the kubelet's command line. Most other drivers assume the default."""
    files = worker_files()
    assert " --root-dir=/var/lib/kubelet " in files["/etc/systemd/system/kubelet.service"]
    config = yaml.safe_load(files["/etc/kubernetes/kubelet.yaml"])
    assert config.keys().isdisjoint({"podLogsDir", "staticPodPath", "volumePluginDir"})


# ---- the real containerd

# Like the thin plug-in of Multus, this one hands over to a plug-in that it finds in CNI_PATH.
PLUGIN = """#!/bin/sh
PATH=$CNI_PATH:$PATH
ptp | tee "/run/result-$CNI_COMMAND"
"""
NETWORK = {
    "cniVersion": "1.0.0",
    "name": "mine",
    "plugins": [{"type": "my-network", "ipam": {"type": "host-local", "subnet": "10.244.7.0/24"}}],
}
# containerd sets up a sandbox's network before it needs the pause image. The image is missing, so no container starts.
SCRIPT = """
for folder in opt etc run var/lib; do mkdir -p root/$folder; mount --bind root/$folder /$folder; done
systemd-tmpfiles --create "$PWD/tmpfiles.conf"
install -D -m 755 my-network /opt/cni/bin/my-network
cp mine.conflist /etc/cni/net.d/
"$1/containerd" --config=/etc/containerd/config.toml >containerd.log 2>&1 &
until "$1/crictl" info >info.json 2>/dev/null; do kill -0 $!; sleep 0.1; done
test -S /run/containerd/containerd.sock
test -S /var/run/nri/nri.sock
! "$1/crictl" runp pod.json
"""


def run_sandbox(cluster: Cluster, binaries: Path, folder: Path) -> str:
    """Ask containerd for a sandbox, in namespaces with the node's paths and without a network. Return the error."""
    files = worker_files(cluster)
    inputs = {
        f"root{CONTAINERD}": files[CONTAINERD],
        "root/etc/crictl.yaml": files["/etc/crictl.yaml"],
        "tmpfiles.conf": "\n".join(re.findall(r"^d /(?:etc|opt)/.*", files[TMPFILES], re.MULTILINE)),
        "my-network": PLUGIN,
        "mine.conflist": json.dumps(NETWORK),
        "pod.json": json.dumps({"metadata": {"name": "pod", "namespace": "default", "uid": "1"}}),
    }
    for name, text in inputs.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    payload = folder / "root/opt/nodebake/current/cni"
    payload.mkdir(parents=True)
    for plugin in ("host-local", "loopback", "ptp"):
        shutil.copy(binaries / plugin, payload)
    unshare = ["unshare", "--map-root-user", "--mount", "--net", "--pid", "--mount-proc", "--kill-child"]
    command = [*unshare, "sh", "-ec", SCRIPT, "sh", str(binaries)]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stderr + (folder / "containerd.log").read_text()[-4000:]
    return result.stderr


@pytest.mark.needs("systemd-tmpfiles")
@pytest.mark.parametrize("cluster", [BARE, samples.ha()], ids=["none", "flannel"])
def test_containerd_calls_a_plugin_that_a_pod_has_installed(cluster: Cluster, binaries: Path, tmp_path: Path) -> None:
    error = run_sandbox(cluster, binaries, tmp_path)
    assert "failed to setup network" not in error
    result = json.loads((tmp_path / "root/run/result-ADD").read_text())
    assert [entry["address"] for entry in result["ips"]] == ["10.244.7.2/24"]
    config = json.loads((tmp_path / "info.json").read_text())["config"]
    assert set(config["cdiSpecDirs"]) <= documented("Paths that Nodebake configures")
