"""The report says what the artifacts contain, and reveals no secret."""

import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography import x509

from nodebake.builder.checks.objects import effect
from nodebake.builder.credentials import certificates, machine_certificates, tokens
from nodebake.builder.report import holders, machines
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.tasks.steps.report import Report
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.updates.generation import Generation
from tests.conftest import ROOT
from tests.support import samples
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import merged
from tests.support.builder.reports import ZONES, texts, write
from tests.support.security.certificates import private_ca

SEPARATE = (ROOT / "recipes/clusters/external-etcd.yaml").read_text()


@pytest.fixture(autouse=True)
def no_advisories(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the report's warnings independent of the pinned versions."""
    monkeypatch.setattr("nodebake.builder.checks.advisories.affecting", lambda _: {})


def test_the_readme_shows_the_top_of_a_real_report(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    html = write(tmp_path, ZONES).paths.report.read_text()
    top = html[html.index("<html") : html.index('<p class="note">')]
    top = re.sub(r"<meta .*\n| \([0-9a-f]{12}\)", "", top)  # the generation's digest depends on random keys
    picture = (
        '<svg xmlns="http://www.w3.org/2000/svg" width="602" height="672" viewBox="0 0 860 960">\n'
        f'<foreignObject width="860" height="960">\n{top}</div></section></main></div></body></html>\n'
        "</foreignObject>\n</svg>\n"
    )
    path = ROOT / ".github/report.svg"
    if request.config.getoption("--update-golden"):
        path.write_text(picture)
    assert path.read_text() == picture, "to write the picture again: pytest --update-golden tests/unit/builder/report"


@pytest.mark.slow
def test_a_zone_with_the_majority_must_not_fail(tmp_path: Path) -> None:
    report = write(tmp_path, ZONES.replace("zone: west", "zone: north")).paths.report
    assert texts(report, "machines")[1:4] == [
        "Zone north fails 1 left stops",
        "Zone south fails 2 left keeps working",
        "Network 10.20.0.0/22 fails 0 left stops",
    ]
    write(tmp_path, ZONES.replace(", labels: {topology.kubernetes.io/zone: west}", ""))
    assert "keeps working" not in report.read_text(), "control-3 may stand in any zone"


@pytest.mark.parametrize(("members", "spare"), [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2)])
def test_the_quorum_is_a_majority(members: int, spare: int) -> None:
    nodes = tuple(samples.node(f"etcd-{number}", "etcd", number + 1) for number in range(members))
    assert machines.redundancy(samples.ha(nodes=nodes))[0].spare == spare


def test_a_denied_control_plane_is_no_spare(tmp_path: Path) -> None:
    report = write(tmp_path, merged(ZONES, "access: {denied: [control-3]}")).paths.report
    assert "0 of 2 control planes The quorum of etcd needs 2." in texts(report, "machines", "li")
    assert texts(report, "machines")[1] == "Zone north fails 1 left stops"
    nodes = tuple(node._replace(denied=node.name != "control-1") for node in samples.ha().control_planes)
    [quorum] = machines.redundancy(samples.ha(nodes=nodes))
    assert (quorum.needed, quorum.spare) == (2, 0)


def test_many_zones_of_workers_share_a_box() -> None:
    labels = [(("topology.kubernetes.io/zone", f"rack-{number}"),) for number in range(25)]
    workers = [samples.node(f"w-{at}", "worker", 30 + at, labels=label) for at, label in enumerate(labels)]
    planes = list(samples.ha().control_planes)
    [zones] = machines.drawing(samples.ha(nodes=(*planes, *workers))).values()
    assert zones == {"": {"control-plane": planes}, "25 zones with only workers": {"worker": workers}}
    assert sum(machines.dot_rows(4_999)) == 4_999


def test_dates_are_those_of_the_certificates_and_tokens(tmp_path: Path) -> None:
    authority, _ = private_ca(tmp_path, "registry.test")
    build = write(tmp_path, f"{SEPARATE}registries: [{{host: registry.test, ca: {authority}}}]\n")
    rows = "\n".join(texts(build.paths.report, "expiry", "li"))

    def first_day(*pems: bytes) -> str:
        return str(min(x509.load_pem_x509_certificate(pem).not_valid_after_utc for pem in pems).date())

    [token_day] = set(re.findall(rb'"([\d-]{10})T', tokens.for_control_plane(build.cluster, build.secrets).data or b""))
    expected = {
        "Installation deadline": token_day.decode(),
        "Certificate authorities": first_day(build.secrets.authorities["etcd"].cert_pem),
        "Your CA for registry.test": first_day(authority.read_bytes()),
    }
    for node in (*build.cluster.control_planes, *build.cluster.etcd_members):
        files = certificates.for_node(build.cluster, node, build.secrets)
        expected[node.name] = first_day(*(file.data or b"" for file in files if file.path.endswith(".crt")))
    for title, day in expected.items():
        assert re.search(f"^{title} .* {day}$", rows, re.MULTILINE), title


def test_a_role_is_named_as_holder_if_its_files_have_the_secret(tmp_path: Path) -> None:
    build = write(tmp_path, SEPARATE)
    matrix = holders.matrix(build.cluster, build.audit.kinds)
    for column, (node, *_) in enumerate(machines.by_role(build.cluster.nodes).values()):
        files = certificates.for_node(build.cluster, node, build.secrets)
        files += machine_certificates.for_node(build.cluster, node, build.secrets)
        paths = {file.path for file in files if file.mode == 0o600}
        paths |= {tokens.PATH} if node.runs_kubelet else set()
        assert {kind.locations[0].path for cells, kinds in matrix.items() for kind in kinds if cells[column]} == (
            paths | {"/etc/kubernetes/encryption.yaml"} if node.role == "control-plane" else paths
        )
    assert "bootstrap token all its own" in texts(build.paths.report, "secrets")


@pytest.mark.slow
def test_changes_are_listed_and_survive_the_build_folder(tmp_path: Path) -> None:
    report = write(tmp_path, ZONES).paths.report
    assert texts(report, "changes") == []
    edited = ZONES.replace("count: 24", "count: 8").replace("count: 48", "count: 60", 1)
    edited = edited.replace(
        "10.20.2.1,", "10.20.2.1, machineNetwork: {mtu: 9000}, operatingSystem: {installDisk: {serial: S1}},"
    )
    edited += "kubelet: {maxPods: 90}\nkubernetes: {apiServer: {extraArgs: {cors-allowed-origins: confidential}}}\n"
    build = write(tmp_path, edited, openssl="3.5.2")
    assert set(texts(report, "changes")) == {
        "added north-49 to north-60 worker",
        "changed south-1 to south-48 settings",
        "removed gpu-9 to gpu-24 worker",
        "changed max pods 100 → 90",
        "changed api server settings",
        "changed amd64/openssl 3.5.1 → 3.5.2",
    }
    html = report.read_text()
    assert "confidential" not in html + build.ownership.history_path.read_text()
    clone = tmp_path / "clone"
    shutil.copytree(build.store_dir, clone / build.store_dir.name)
    shutil.copy(build.ownership.history_path, clone)
    assert "removes gpu-9 to gpu-24, and revokes the credentials" in html
    assert write(clone, edited, openssl="3.5.2").paths.report.read_text() == html


@pytest.mark.slow
def test_overridden_checks_and_a_second_parent_are_shown(tmp_path: Path) -> None:
    build = write(tmp_path, ZONES)
    host = replace(build.host, accepted=frozenset(["openssl"]))
    Report(replace(build, host=host, after=Generation(7, "0a1b2c3d4e5f"))).run(None)
    accepted, replaced, *_ = texts(build.paths.report, "changes", "p")
    assert accepted.endswith("accept=openssl") and "replaces generation 7 (0a1b2c3d4e5f)" in replaced


@pytest.mark.slow
def test_warnings_are_text_without_paths_of_the_build_host(tmp_path: Path) -> None:
    (tmp_path / "web.yaml").write_text(
        "{apiVersion: v1, kind: Service, metadata: {name: web, namespace: default},"
        " spec: {type: LoadBalancer, ports: [{port: 80}]}}"
    )
    build = write(tmp_path, f"{ZONES}extraObjects: [web.yaml]\n")
    build.host.progress.warn(BakeWarning(Kind.ADVISORIES, "<script>alert(1)</script>"))
    build.host.progress.warning_log.acknowledged_names = ["unserved-object"]
    build.host.progress.warn(*effect.warnings(build.cluster))
    prepare_build(replace(build, now=build.secrets.install_by))
    Report(build).run(None)
    script, deadline, *_, service = texts(build.paths.report, "warnings", "p")
    assert deadline.startswith("installBy has passed") and service.startswith("Acknowledged: web.yaml:1: Service")
    assert script == "<script>alert(1)</script> [advisories]"
    assert not re.search(r'<script|<link|src=|url\(|@import|href="[^#]', build.paths.report.read_text())


def test_an_acknowledged_stop_stands_out(tmp_path: Path) -> None:
    build = write(tmp_path, f"{ZONES}acknowledgedWarnings: [no-backup-target]\n")
    build.host.progress.warning_log.acknowledged_names = build.cluster.acknowledged_warnings
    build.host.progress.warn(BakeWarning(Kind.NO_BACKUP_TARGET, "no backup", "shop/data"))
    Report(build).run(None)
    line = "Acknowledged, or the build would stop: no backup [no-backup-target:shop/data]"
    assert f'<p class="warning">{line}</p>' in build.paths.report.read_text()


def test_a_secret_or_a_changed_bill_of_materials_fails_the_build(tmp_path: Path) -> None:
    build = write(tmp_path, ZONES)
    token = build.secrets.tokens["gpu-1"].bearer
    build.host.progress.warn(BakeWarning(Kind.ADVISORIES, token))
    with pytest.raises(BakeError, match="must not contain the bootstrap token of gpu-1"):
        Report(build).run(None)
    assert token not in build.paths.report.read_text()
    build.paths.os_sbom("amd64").write_text('{"components": []}')
    with pytest.raises(BakeError, match="has changed since"):
        Report(build).run(None)


def test_new_software_with_the_same_versions_is_not_called_unchanged(tmp_path: Path) -> None:
    write(tmp_path, FILE)
    Host(tmp_path).set_payload("a" * 64)  # as for a new image under the same tag
    build = Host(tmp_path).create_build(tmp_path / "c.yaml")
    Report(build).run(None)
    first, note = texts(build.paths.report, "changes", "p")
    assert first.startswith("No change is listed since") and "only if its name or tag has changed" in note
