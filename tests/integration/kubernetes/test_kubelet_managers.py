"""Compare the rules for the kubelet's CPU and memory managers with the real kubelet, beside the real containerd.

Both run in their own namespaces. The kubelet ends at a deliberate mistake, directly after it has started the managers.
"""

import json
import subprocess
from pathlib import Path

import pytest
import yaml

from nodebake.builder.checks import settings
from nodebake.builder.util.errors import BakeErrors
from nodebake.protocol import paths
from nodebake.protocol.machine import kubelet_state
from tests.support.builder.cluster_files import cluster, load
from tests.support.builder.rendered import texts
from tests.support.kubernetes.manager_settings import ACCEPTED, CHANGES, REFUSED, STATIC_MEMORY

pytestmark = pytest.mark.needs("root", "unshare")

STARTED = "invalid Node Allocatable configuration"
WITHOUT_CLUSTER = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"webhook": {"enabled": False}, "x509": {"clientCAFile": ""}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupsPerQOS": False,
    "enableServer": False,
    "enforceNodeAllocatable": [],
    "failCgroupV1": False,
    "failSwapOn": False,
    "makeIPTablesUtilChains": False,
    "resolvConf": "",
    "rotateCertificates": False,
    "serverTLSBootstrap": False,
    "shutdownGracePeriod": "0s",
    "shutdownGracePeriodCriticalPods": "0s",
    "systemReserved": {"ephemeral-storage": "1Ei"},  # the mistake
}
SCRIPT = """
set -e
for folder in /run /var/lib /var/log /opt /etc/kubernetes; do [ ! -d $folder ] || mount -t tmpfs none $folder; done
mkdir -p /var/lib/kubelet data
mount --bind data /var/lib/kubelet
mount --bind -o ro /proc/sys /proc/sys
ip link set lo up
printf 'version = 3\\n[plugins."io.containerd.cri.v1.runtime".cni]\\nconf_dir = "/run/cni"\\n' >containerd.toml
./bin/containerd --config containerd.toml >containerd.log 2>&1 &
until [ -S /run/containerd/containerd.sock ]; do kill -0 $!; sleep 0.1; done
./bin/kubelet --config=kubelet.yaml --config-dir=drop-ins --volume-plugin-dir=/run/plugins --node-ip=127.0.0.1
"""


def files_of(folder: Path, fields: str) -> dict[str, str]:
    loaded = load(folder, cluster(f"kubelet: {{config: {{{fields}}}}}"))
    return texts(loaded, loaded.node("w1"))


def start(binaries: Path, folder: Path, files: dict[str, str], further_fields: str = "") -> str:
    """Run the kubelet with a machine's files, and return its last lines. Its state stays in folder/data."""
    main, drop_in = (files.get(path, "") for path in kubelet_state.CONFIGURATION)
    (folder / "kubelet.yaml").write_text(main)
    (folder / "drop-ins").mkdir(exist_ok=True)
    header = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n"
    (folder / "drop-ins/20.conf").write_text(drop_in or header + further_fields)
    (folder / "drop-ins/90.conf").write_text(json.dumps(WITHOUT_CLUSTER))
    if not (folder / "bin").exists():
        (folder / "bin").symlink_to(binaries)
    command = ["unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-c", SCRIPT]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300, check=False)
    assert "Kubelet version" in result.stderr, result.stderr
    return "\n".join(result.stderr.splitlines()[-12:])


@pytest.mark.parametrize("fields", ACCEPTED)
def test_the_kubelet_starts_with_what_the_build_accepts(binaries: Path, tmp_path: Path, fields: str) -> None:
    assert STARTED in start(binaries, tmp_path, files_of(tmp_path, fields))


@pytest.mark.parametrize(("fields", "of_kubelet"), [(fields, message) for fields, _, message in REFUSED])
def test_the_kubelet_exits_with_what_the_build_refuses(
    binaries: Path, tmp_path: Path, fields: str, of_kubelet: str
) -> None:
    output = start(binaries, tmp_path, files_of(tmp_path, ""), yaml.safe_dump(yaml.safe_load(f"{{{fields}}}")))
    assert of_kubelet in output and STARTED not in output


@pytest.mark.parametrize(("old", "new"), CHANGES)
def test_a_change_and_its_rollback_work_only_without_the_outdated_state(
    binaries: Path, tmp_path: Path, old: str, new: str
) -> None:
    before = files_of(tmp_path, old)
    after = files_of(tmp_path, new)
    assert STARTED in start(binaries, tmp_path, before)
    assert STARTED not in start(binaries, tmp_path, after)
    for installed, wanted in ((before, after), (after, before)):
        for path in kubelet_state.outdated(installed, wanted):
            (tmp_path / "data" / Path(path).relative_to(paths.KUBELET_DATA)).unlink()
        assert STARTED in start(binaries, tmp_path, wanted)


def test_the_managers_are_checked_after_the_dry_run(binaries: Path, tmp_path: Path) -> None:
    loaded = load(tmp_path, cluster(f"kubelet: {{config: {{{STATIC_MEMORY % '1Gi'}}}}}"))
    with pytest.raises(BakeErrors, match="with a total of 712Mi"):
        settings.check(loaded, {"kubelet": binaries / "kubelet"}, tmp_path)
