"""The output of `doit info` and the summary of a build, for a cluster that is not built completely."""

from dataclasses import replace
from pathlib import Path

from nodebake.builder.clusterfile import validation
from nodebake.builder.commands import report
from nodebake.builder.credentials.profiles import admin_owner
from nodebake.builder.site import handover
from nodebake.builder.site.context import Build
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.builder.build_host import FILE, Host

LONG_NAME = "w" * 63
CLUSTER = f"""
apiVersion: nodebake/v1
name: long
machineNetwork: {{subnet: 192.168.10.0/24, gateway: 192.168.10.1}}
addons: {{storageClasses: [local-nvme]}}
nodes:
  - {{name: control-1, role: control-plane, address: 192.168.10.11, machineNetwork: {{interface: eno1}}}}
  - name: {LONG_NAME}
    role: worker
    address: 192.168.10.21
    machineNetwork:
      interface: bond0
      netplan:
        ethernets:
          nic0: {{match: {{macaddress: "52:54:00:00:10:15"}}, set-name: nic0}}
          nic1: {{match: {{macaddress: "52:54:00:00:11:15"}}, set-name: nic1}}
        bonds:
          bond0: {{interfaces: [nic0, nic1], parameters: {{mode: active-backup, mii-monitor-interval: 100}}}}
        vlans:
          vlan30: {{id: 30, link: bond0}}
    extraNetworks: [{{subnet: 10.30.0.0/24, address: 10.30.0.21, interface: vlan30}}]
    storage: nvme
    labels: {{example.internal/rack: r07}}
    taints: ["dedicated=db:NoSchedule"]
    volumes: [{{name: data, path: /srv/data, size: 5Gi}}]
    operatingSystem:
      disks: [{{device: /dev/vdb, mountPoint: /srv/data}}]
"""


def test_a_machine_is_shown_with_its_settings_in_80_columns(tmp_path: Path) -> None:
    (tmp_path / "long.yaml").write_text(CLUSTER)
    cluster = validation.load(tmp_path / "long.yaml", now=artifacts.NOW)
    build_host = BuildHost(build=tmp_path / "build", progress=Lines(), choices=StateFile(tmp_path / "choices.json"))
    build = Build(
        replace(cluster, file=tmp_path / "site.yaml"), build_host, tmp_path / "secrets", artifacts.NOW, generates=False
    )
    output = report.machine(build, cluster.node(LONG_NAME)).partition("\n\n")[0]
    assert max(map(len, output.splitlines())) <= 80
    for part in (
        "192.168.10.21/24 on 52:54:00:00:10:15 and 52:54:00:00:11:15, through bond0, gateway 192.168.10.1",
        "10.30.0.21/24 on 52:54:00:00:10:15 and 52:54:00:00:11:15, through vlan30 on bond0",
        "labels example.internal/rack=r07 node-restriction.kubernetes.io/storage=nvme node-role.kubernetes.io/worker=",
        "taints dedicated=db:NoSchedule",
        "volumes data: 5Gi at /srv/data, class local-nvme",
        "data disks /dev/vdb: ext4 at /srv/data",
    ):
        assert part in " ".join(output.split())


def test_the_next_step_fits_the_generation(tmp_path: Path) -> None:
    host = Host(tmp_path)
    first = host.record(host.file("ha.yaml"))
    assert "Power on" in report.summary(first, first.cluster.nodes)
    assert "doit update" not in report.up_to_date(first)

    second = host.record(host.file("ha.yaml", f"{FILE}kubelet: {{maxPods: 90}}\n"))
    for output in (report.summary(second, second.cluster.nodes), report.up_to_date(second)):
        assert "running cluster: doit update" in output and "Power on" not in output
    bundle = second.paths.listed(second.paths.update(2, is_complete=False))
    bundle.parent.mkdir()
    bundle.touch()
    assert bundle.name not in report.up_to_date(second), "it may be the bundle of a discarded build"
    handover.write(second, handover.parts_in([handover.checksums(second, [bundle])]))
    handover.current_files.cache_clear()
    assert "build/updates there, and run kubectl nodebake update ha-update-2.tar" in report.up_to_date(second)


def test_rekey_names_the_kubeconfig_that_starts_the_update(tmp_path: Path) -> None:
    build_host = BuildHost(build=tmp_path / "build", progress=Lines(), choices=StateFile(tmp_path / "choices.json"))
    cluster = replace(samples.single(), file=tmp_path / "site.yaml")
    build = Build(cluster, build_host, tmp_path / "secrets", artifacts.NOW)
    assert "with your old kubeconfig" in report.rekeyed(build, [admin_owner("admin")], build.secrets)
    output = report.rekeyed(build, [cluster.nodes[0].name], build.secrets)
    assert "not installed yet\n  2. Run kubectl nodebake update BUNDLE" in output


def test_the_files_for_a_restore_include_the_passphrases(tmp_path: Path) -> None:
    host = Host(tmp_path)
    for setting, is_needed in (("", False), ("media: {isoPassphrase: true}", True)):
        build = host.record(host.file("ha.yaml", FILE + setting))
        assert ("passphrases" in report._media_to_keep(build)) == is_needed
