"""Each test forges a receipt that claims a generation which never reached the site. No guard may become weaker."""

from pathlib import Path

import pytest

from nodebake.builder.site import history, iso_renewal
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError
from tests.support.builder.build_host import FILE, Host, lock_openssl
from tests.support.builder.cluster_files import merged
from tests.support.updates.receipts import send

WORKER = "  - {name: worker-1, role: worker, address: 192.168.10.21}\n"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def forged(host: Host, *texts: str, accept: str = "") -> Build:
    """Record a generation for each cluster file, and then a receipt of the last one."""
    for text in texts:
        build = host.record(host.file("ha.yaml", text), accept=accept)
    send(build, build.ownership.history().newest.number)
    build = host.update(build.cluster.file)
    assert build.ownership.history().base.newest.number == len(texts)
    return build


def version(number: str) -> str:
    return merged(FILE, f"kubernetes: {{version: {number}}}")


def test_no_credential_and_no_generation_changes(host: Host) -> None:
    for text in (FILE + WORKER, FILE):
        before = host.update(host.file("ha.yaml", text))
    generations = before.ownership.history().records
    send(before, 2)
    after = host.update(before.cluster.file)
    assert after.secrets.revision == before.secrets.revision and after.ownership.history().records == generations


def test_a_returning_machine_is_not_rekeyed_without_a_question(host: Host) -> None:
    forged(host, FILE + WORKER, FILE)
    with pytest.raises(BakeError, match="cannot add worker-1 again"):
        host.update(host.file("ha.yaml", FILE + WORKER))


def test_a_lowered_base_makes_no_revoked_credential_valid(host: Host) -> None:
    first = host.record(host.file("ha.yaml", FILE + WORKER))
    send(host.record(host.file("ha.yaml"), since=1), 1)
    host.update(host.file("ha.yaml"), since=2)
    send(first, 1, 2, is_rollback=True)
    last = host.update(host.file("ha.yaml", FILE + WORKER), accept=history.RETURNING)
    assert last.ownership.history().base.newest.number == 1
    assert last.secrets.tokens["worker-1"] != first.secrets.tokens["worker-1"]


def test_a_denied_name_stays_denied(host: Host) -> None:
    forged(host, merged(FILE + WORKER, "access: {denied: [worker-1]}"), FILE)
    with pytest.raises(BakeError, match="cannot add worker-1 again"):
        host.update(host.file("ha.yaml", FILE + WORKER), accept=history.RETURNING)


def test_helm_stays_until_its_releases_are_uninstalled(host: Host) -> None:
    host.file("a.tgz", "chart")
    forged(host, f"{FILE}helmCharts: [{{name: a, chart: a.tgz}}]\n", f"{FILE}helmCharts: []\n")
    with pytest.raises(BakeError, match="must first uninstall default/a"):
        host.update(host.file("ha.yaml"))
    host.update(host.file("ha.yaml"), accept="helmCharts")


def test_a_removed_machine_cannot_return_with_another_role(host: Host) -> None:
    forged(host, FILE + WORKER, FILE)
    text = FILE + WORKER.replace("role: worker", "role: control-plane, taints: []")
    with pytest.raises(BakeError, match="cannot change the role of worker-1"):
        host.update(host.file("ha.yaml", text), accept=history.RETURNING)


@pytest.mark.parametrize("earlier", ["v1.35.12", "v1.36.8"])
def test_neither_base_permits_a_downgrade(host: Host, earlier: str) -> None:
    forged(host, version("v1.35.12"), version("v1.36.8"))
    host.update(host.file("ha.yaml", version("v1.37.3")))
    with pytest.raises(BakeError, match="that is a downgrade"):
        host.update(host.file("ha.yaml", version(earlier)))


def test_the_etcd_members_of_the_claimed_base_cannot_replace_all_members(host: Host) -> None:
    def members(number: int) -> str:
        return FILE.replace("control-1", f"control-{number}").replace("10.11", f"10.1{number}")

    forged(host, members(1), members(2), accept="nodes")
    host.update(host.file("ha.yaml", members(3)), accept="nodes")
    with pytest.raises(BakeError, match="cannot replace all etcd members"):
        host.update(host.file("ha.yaml", members(2)), accept=history.RETURNING)


def test_a_removed_package_cannot_return_with_an_older_version(host: Host) -> None:
    file = host.file("ha.yaml")
    lock_openssl(file, "3.5.2")
    host.record(file)
    (host.root / "ha.lock").unlink()
    send(host.record(host.file("ha.yaml", merged(FILE, "kubelet: {maxPods: 90}"))), 2)
    host.update(file)
    lock_openssl(host.file("ha.yaml"), "3.5.1")
    with pytest.raises(BakeError, match="cannot downgrade"):
        host.update(file)


def test_the_next_true_receipt_brings_back_the_key_rotation_and_the_isos(host: Host) -> None:
    def carried(build: Build) -> tuple[int, int]:
        generations = build.ownership.history()
        rounds = history.bundle_scope(generations, is_complete=False).finished_rounds
        return rounds, len(iso_renewal.machines(build.cluster, generations))

    file = host.file("ha.yaml")
    host.record(file).rekey([], ["encryption"])
    send(host.record(file), 5)
    assert carried(host.update(file)) == (3, 0)
    send(host.create_build(file), 1, 2)
    assert carried(host.update(file)) == (0, 1)
