"""A renewal is a generation that revokes nothing, and the build says what a person has to do."""

from datetime import timedelta
from pathlib import Path

import pytest

from nodebake.builder.commands import report
from nodebake.builder.site import certificate_dates, history, inputs, iso_renewal
from nodebake.builder.site.context import Build
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.protocol.updates import ancestry, deadlines, facts
from nodebake.protocol.updates.ancestry import Head
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.security.certificates import private_ca

SITE = FILE + "  - {name: worker-1, role: worker, address: 192.168.10.21}\n"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    host = Host(tmp_path)
    host.record(host.file("ha.yaml", SITE))
    return host


def build_on(host: Host, day: int, *, is_update: bool = True) -> Build:
    build = host.create_build(host.root / "ha.yaml")
    build.now = NOW + timedelta(days=day)
    prepare_build(build, is_update)
    history.recorded(build)
    return build


def head(build: Build) -> Head:
    return Head(history.lineage(build), history.recorded(build).facts)


def test_a_renewal_is_an_update_that_revokes_nothing(host: Host) -> None:
    first = build_on(host, 1087, is_update=False)
    second = build_on(host, 1087)
    old = head(first)
    new = head(second)
    assert (old.generation.number, new.generation.number) == (1, 2)
    assert ancestry.describe(new, old)[1:] == [
        "renewed certificates: admin.conf, control-1 (until 2032-11-21)",
        "take the renewed kubeconfigs from the build host: the old ones work only until they expire",
    ]
    assert ancestry.bundle_refusal(new, old) is None
    assert not facts.revokes(old.facts, new.facts) and not old.merge(new).facts.get(facts.REVOKED)
    assert inputs.admins(second) != inputs.admins(first), "admin.conf is written again"
    assert history.lineage(second, second.cluster.node("worker-1")).generation.number == 1
    assert head(build_on(host, 1100)) == head(build_on(host, 2000, is_update=False)) == new


def test_control_planes_get_isos_that_can_still_restore_the_site(host: Host) -> None:
    build = build_on(host, 200)
    assert [node.name for node in iso_renewal.machines(build.cluster, history.recorded(build))] == ["control-1"]


def test_new_keys_are_no_renewal(host: Host) -> None:
    renewed = build_on(host, 200)
    old = head(renewed)
    renewed.rekey(["control-1"])
    assert not [line for line in ancestry.describe(head(build_on(host, 201)), old) if "certificates" in line]


def test_the_summary_names_the_dates_for_a_person(host: Host) -> None:
    build = build_on(host, 200)
    lines = report.summary(build, build.cluster.nodes).splitlines()
    assert [line.split()[-1] for line in lines[2:4]] == ["2030-06-18", "2036-11-30"]
    assert "Certificates: update the cluster before 2030-06-18, rotate the CAs before 2036-11-30." in lines
    assert not certificate_dates.advice(build.cluster, build.secrets, build.now)
    assert "Check its clock" in certificate_dates.advice(build.cluster, build.secrets, NOW)[0]


def test_certificates_that_end_with_their_ca_need_a_rotation(host: Host) -> None:
    build = build_on(host, 3000)
    assert list(map(str, deadlines.in_facts(head(build).facts))) == ["rotate the CAs before 2036-11-30"]
    assert "run doit rekey ca" in report.summary(build, build.cluster.nodes)


def test_the_certificates_of_the_operator_have_deadlines(host: Host) -> None:
    private_ca(host.root, "registry.test")
    build = host.record(host.file("ha.yaml", f"{SITE}registries: [{{host: registry.test, ca: ca.pem}}]\n"))
    assert "replace your CA for registry.test" in head(build).facts[deadlines.TOPIC]
