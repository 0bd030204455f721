"""Build a cluster with all settings of the machines."""

from pathlib import Path

import pytest

from tests.conftest import copy_project
from tests.support import samples
from tests.support.builder.doit_runs import last_bundle, size_with_blobs
from tests.support.security.certificates import private_ca

TEXT = f"""\
apiVersion: nodebake/v1
name: c
machineNetwork: {{subnet: 192.168.10.0/24, interface: eno1, routes: [{{to: 10.50.0.0/16, via: 192.168.10.254}}]}}
addons: {{metricsServer: false, localStorage: false}}
operatingSystem:
  type: none
  sysctls: {{net.core.rmem_max: 67108864}}
  kernelModules: [nvme_tcp]
  trustedCAs: [ca.pem]
access: {{machineUsers: [{{name: ops, sshAuthorizedKeys: ["{samples.SSH_KEY}"], passwordHash: "$6$salt${"a" * 86}"}}]}}
nodes:
  - name: only
    role: control-plane
    address: 192.168.10.11
    operatingSystem:
      files: [{{path: /etc/containerd/conf.d/gpu.toml, source: gpu.toml, restart: [containerd]}}]
      disks: [{{device: /dev/nvme1n1, mountPoint: /srv/my-data}}]
    extraNetworks: [{{subnet: 10.30.0.0/24, address: 10.30.0.21, interface: ens2}}]
    machineNetwork: {{netplan: {{ethernets: {{ens2: {{mtu: 9000}}}}}}}}
"""


@pytest.mark.usefixtures("binaries")
def test_the_settings_are_built_compared_and_updated(tmp_path: Path) -> None:
    project = copy_project(tmp_path)
    file = project.clusters / "c.yaml"
    file.write_text(TEXT)
    private_ca(tmp_path, "corp.example.internal")[0].rename(project.clusters / "ca.pem")
    (project.clusters / "gpu.toml").write_text("BinaryName = '/usr/bin/not-in-the-artifact'\n")
    project.remember("c")
    project.doit(f"cluster={file}")
    tarball = project.root / "build/c/nodes/only.tar"
    project.doit(f"cluster={file}", "verify", str(tarball))
    built = tarball.stat().st_mtime_ns
    (project.clusters / "gpu.toml").write_text("# changed\n")
    output = project.doit(f"cluster={file}", "diff").stdout
    assert "~ /etc/containerd/conf.d/gpu.toml" in output and "restarts containerd\n" in output, output
    project.doit(f"cluster={file}", "update")
    assert tarball.stat().st_mtime_ns == built
    assert size_with_blobs(last_bundle(project.root / "build/c")) < 2e6
    (project.clusters / "gpu.toml").write_text("version = 9\n")
    assert "containerd would not start" in project.doit(f"cluster={file}", "node", fails=True).stdout
    (project.clusters / "gpu.toml").write_text("# changed\n")
    file.write_text(TEXT.replace("mtu:", "mut:"))
    for command in ("validate", "node"):
        assert "unknown key 'mut'" in project.doit(f"cluster={file}", command, fails=True).stdout
    file.write_text(TEXT.replace("eno1", "eno2"))
    output = project.doit(f"cluster={file}", fails=True).stdout
    assert "c.yaml:3:54: cannot change the interfaces of only" in output
