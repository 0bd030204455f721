"""The cluster of a rehearsal is small, fits into containers, and otherwise equals the site."""

from pathlib import Path

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.lab.rehearsal.miniature import derive, lost_changes
from nodebake.builder.model.cluster import BackupTarget, Cluster, Endpoint, PublicCertificate, Registry, User
from nodebake.builder.render import network, overlays
from nodebake.builder.sources.components import versions_of
from nodebake.builder.util.installation import RECIPES
from tests.support import samples
from tests.support.builder.cluster_files import NOW, cluster, load, merged, node


@pytest.mark.parametrize(("name", "machines"), [("single", 1), ("ha", 2), ("large", 2), ("external-etcd", 3)])
def test_each_sample_fits_into_containers_with_its_locked_packages(name: str, machines: int) -> None:
    site = validation.load(RECIPES / f"clusters/{name}.yaml", now=NOW)
    small = derive(site)
    assert len(small.nodes) == machines and small.etcd_members == small.control_planes
    for machine in small.nodes:
        assert overlays.packages(small, machine.role) == overlays.packages(site, machine.role)
        config = network.configuration(small, machine)
        assert config.keys() == {"version", "ethernets"} and list(config["ethernets"]) == [machine.network.device]


def test_special_workers_come_before_other_racks_and_zones_do_not_count() -> None:
    def chosen(label: str) -> list[str]:
        racks = [samples.node(f"w{at}", "worker", 20 + at, labels=((label, str(at)),)) for at in range(5)]
        gpu = samples.node("gpu", "worker", 30, taints=("gpu=:NoSchedule",))
        return [worker.name for worker in derive(samples.ha(nodes=(*samples.ha().control_planes, *racks, gpu))).workers]

    assert chosen("example.org/rack") == ["w0", "gpu", "w1"]
    assert chosen("topology.kubernetes.io/zone") == ["w0", "gpu"]


def test_hardware_is_left_out(tmp_path: Path) -> None:
    disks = "operatingSystem: {disks: [{device: /dev/sdb, mountPoint: /srv/data}], sysctls: {vm.swappiness: 1}}"
    kubelet = "kubelet: {config: {reservedSystemCPUs: 0-63, serializeImagePulls: false}}"
    text = cluster(node(f"arch: arm64, {disks}"), kubelet, workers=0, network="subnet: 192.168.10.0/24")
    small = derive(load(tmp_path, text))
    [worker] = small.workers
    assert (worker.arch, worker.network.device) == ("amd64", "eth0")
    assert worker.kubelet_config == '{"serializeImagePulls": false}'
    assert worker.system and worker.system.sysctls and not worker.system.disks
    assert small.architectures_of(()) == ("amd64", "arm64"), "images for arm64 alone must not fail the build"


def test_the_network_of_the_gateway_moves_to_the_only_interface(tmp_path: Path) -> None:
    uplink = "extraNetworks: [{subnet: 10.30.0.0/24, address: 10.30.0.5, interface: ens2}]"
    small = derive(load(tmp_path, cluster(node(f"{uplink}, machineNetwork: {{gateway: 10.30.0.1}}"), workers=0)))
    assert [str(machine.site_address) for machine in small.nodes] == ["None", "10.30.0.5/24"]


def test_a_move_changes_no_network_because_containers_would_refuse_the_update(tmp_path: Path) -> None:
    def at_site(site: str) -> Cluster:
        machine = node(f"extraNetworks: [{{subnet: {site}.0/24, address: {site}.5}}]")
        settings = (f"machineNetwork: {{gateway: {site}.1}}", f"addons: {{serviceAddresses: [{site}.200]}}")
        return load(tmp_path, merged(cluster(machine, workers=0), *settings))

    earlier, later = map(at_site, ("10.10.0", "10.20.0"))
    before, after = (derive(state, later) for state in (earlier, later))
    assert (before.nodes, before.service_addresses) == (after.nodes, after.service_addresses)
    assert lost_changes(earlier, later) == ["machine networks"]


def test_both_states_have_the_same_machines_and_the_lost_changes_are_named(tmp_path: Path) -> None:
    earlier = load(tmp_path, cluster("kubelet: {maxPods: 90}", planes=1, workers=0))
    later = load(tmp_path, cluster("operatingSystem: {kernelArgs: [iommu=pt]}", planes=1, workers=1))
    small = derive(earlier, later)
    assert [machine.name for machine in small.nodes] == ["p1", "w1"] and small.max_pods == 90
    assert lost_changes(earlier, later) == ["kernel arguments", "added or removed machines"]
    assert lost_changes(later, later) == []


def test_changes_of_the_sites_servers_and_certificates_are_named() -> None:
    def site(folder: str, name: str) -> Cluster:
        password = Path(folder, "password")
        return samples.ha(
            backup_target=BackupTarget(url=f"https://s3.example.org/{name}", password_file=password),
            public_certificate=PublicCertificate((f"{name}.example.org",), key_file=Path(folder, "key")),
            registries=(Registry("registry.example.org", username=name, password_file=password),),
        )

    assert lost_changes(site("earlier", "a"), site("later", "a")) == []
    lost = lost_changes(site("earlier", "a"), site("later", "b"))
    assert lost == ["backupTarget", "publicCertificate", "the logins of registries"]


def test_a_change_that_no_machine_of_the_lab_gets_is_named(tmp_path: Path) -> None:
    setting = "operatingSystem: {sysctls: {vm.swappiness: '1'}}"
    earlier = load(tmp_path, cluster(node("arch: amd64")))
    assert lost_changes(earlier, load(tmp_path, cluster(node("arch: amd64"), setting))) == []
    assert lost_changes(earlier, load(tmp_path, cluster(node(setting)))) == ["settings of machines that the lab lacks"]


@pytest.mark.parametrize("version", ["v1.36.9", "v1.37.3"])
def test_each_state_keeps_its_kubernetes_version(tmp_path: Path, version: str) -> None:
    earlier, later = (load(tmp_path, cluster(f"kubernetes: {{version: {name}}}")) for name in ("v1.36.8", version))
    before, after = (versions_of(derive(state, later)) for state in (earlier, later))
    assert (before["kubernetes"], after["kubernetes"]) == ("v1.36.8", version)
    assert (before, after) == (versions_of(earlier), versions_of(later))


def test_workers_bypass_an_external_load_balancer() -> None:
    small = derive(samples.ha(load_balancer="external", control_plane_endpoint=Endpoint("api.example.org", 443)))
    assert str(small.balancer_endpoint) == f"{small.control_planes[0].address}:6443"


def test_the_sites_logins_stay_out() -> None:
    site = samples.ha(
        registries=(Registry("registry.example.org", username="private", password_file=Path("private")),),
        backup_target=BackupTarget(url="https://s3.example.org/b", username="private", password_file=Path("private")),
        public_certificate=PublicCertificate(("api.example.org",), key_file=Path("private")),
        users=(User("private", ()),),
    )
    assert "private" not in repr(derive(site))
    assert overlays.packages(derive(site), "control-plane") == overlays.packages(site, "control-plane")
