"""`kubectl nodebake grant` and the published status, with the real kubectl, API server and both controllers."""

import base64
import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509

from nodebake import kubectl_plugin
from nodebake.agent.cli import publish_status
from nodebake.agent.cli.cluster_status import ClusterStatus
from nodebake.agent.cli.machine_rows import MachineRow, ReportedHealth
from nodebake.agent.controller.nodes.csr_approver import CSRS
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.kube.resources import CONFIG_MAPS
from nodebake.agent.status.cluster import published, readers
from nodebake.agent.status.cluster.overview import Application, Kind, Overview, Problem
from nodebake.builder.credentials.kubeconfig import Credential, kubeconfig
from tests.support import samples
from tests.support.kubernetes.plane import Stand, begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = pytest.mark.gate

BINDINGS = "/apis/rbac.authorization.k8s.io/v1/namespaces/kube-system/rolebindings"
COPIED = datetime(2027, 1, 5, 18, tzinfo=UTC)
SECRET = "correct-horse"


@pytest.fixture(scope="module")
def stand(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("readers"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        with stand.daemon(stand.artifact(1)):
            stand.applied(1)
            flags = ("--controllers=csrsigning", "--leader-elect=false")
            with stand.machine.running("kube-controller-manager.service", *flags):
                yield stand


@dataclass
class Office:
    """A directory with the plug-in and the kubeconfigs."""

    stand: Stand
    folder: Path
    binaries: Path

    def attempt(self, user: str, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script with the kubeconfig USER.conf."""
        setup = f"export HOME=$PWD PATH=$PWD:{self.binaries}:$PATH KUBECONFIG=$PWD/{user}.conf"
        return subprocess.run(["bash", "-ec", f"{setup}; {script}"], cwd=self.folder, capture_output=True, text=True)

    def run(self, user: str, script: str, exit_code: int = 0) -> str:
        result = self.attempt(user, script)
        assert result.returncode == exit_code and "Traceback" not in result.stderr, result.stdout + result.stderr
        return result.stdout + result.stderr

    def wait_for_access(self, user: str, *, is_allowed: bool) -> None:
        question = f"kubectl -n kube-system auth can-i get configmap/{published.NAME}"
        answer = "yes\n" if is_allowed else "no\n"
        eventually(lambda: self.attempt(user, question).stdout == answer, f"the answer for {user} is {answer}")

    def grant(self, name: str, user: str) -> None:
        self.run("admin", f"kubectl nodebake grant {name} --output {user}.conf")
        self.wait_for_access(user, is_allowed=True)

    def publish(self, status: ClusterStatus, age_s: float = 0) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(published, "time", Mock(time=lambda: time.time() - age_s))
            published.write(self.stand.control_plane, publish_status.answers(status), time.time() - age_s)


@pytest.fixture
def office(stand: Stand, binaries: Path, tmp_path: Path) -> Iterator[Office]:
    Identity(stand.authority, tmp_path / "admin.pem", "alice", "system:masters").renew_if_due()
    pem = (tmp_path / "admin.pem").read_bytes()
    servers = dict.fromkeys(("site", "site-control-1"), stand.server)
    authority = stand.authority.certificate.read_bytes()
    (tmp_path / "admin.conf").write_bytes(
        kubeconfig(servers, authority=authority, credential=Credential("a", pem, pem))
    )
    (tmp_path / "kubectl-nodebake").write_text(Path(kubectl_plugin.__file__).read_text())
    (tmp_path / "kubectl-nodebake").chmod(0o755)
    yield Office(stand, tmp_path, binaries)
    stand.admin.call("DELETE", BINDINGS, query={"labelSelector": kubectl_plugin.READER_LABEL})
    stand.control_plane.call("DELETE", CONFIG_MAPS, query={"fieldSelector": f"metadata.name={published.NAME}"})
    assert not list(stand.admin.items("/apis/batch/v1/jobs"))


def cluster(*problems: Problem, machines: int = 1, fault: str = "") -> ClusterStatus:
    health = ReportedHealth.NOT_HEALTHY if fault else ReportedHealth.HEALTHY
    rows = [
        MachineRow(f"worker-{number}", "worker", health, fault, ["Ready"], "v1.37.1", reason=fault)
        for number in range(machines)
    ]
    shop = Application("shop", not problems, 1, 1, COPIED, [])
    return ClusterStatus(rows, Overview(list(problems), [], [shop], True, COPIED), 7, [])


def test_a_colleague_reads_the_status_and_nothing_else(office: Office) -> None:
    assert "Wrote dana.reader.conf, which expires on 20" in office.run("admin", "kubectl nodebake grant dana")
    file = office.folder / "dana.reader.conf"
    assert file.stat().st_mode & 0o777 == 0o600
    config = json.loads(file.read_text())
    assert [context["name"] for context in config["contexts"]] == ["site", "site-control-1"]
    certificate = x509.load_pem_x509_certificate(
        base64.b64decode(config["users"][0]["user"]["client-certificate-data"])
    )
    assert len(certificate.subject) == 1, "a group would outlive the binding"
    assert (certificate.not_valid_after_utc - certificate.not_valid_before_utc).days == 365
    assert not list(office.stand.admin.items(CSRS))

    dana = "dana.reader"
    office.wait_for_access(dana, is_allowed=True)
    assert "has published it yet" in office.run(dana, "kubectl nodebake status --cluster", 1)
    office.publish(cluster())
    assert "All machines are healthy" in office.run(dana, "kubectl nodebake status --strict --cluster")
    assert "namespace shop  2027-01-05 18:00 UTC" in office.run(dana, "kubectl nodebake backup list --context site")
    for words in ("status", "status --cluster --node a", "status --cluster --yes", "backup", "update x", "grant eve"):
        assert "it needs an administrator" in office.run(dana, f"kubectl nodebake {words}", 1)

    rules = "kubectl -n kube-system auth can-i --list --no-headers"
    anybody = office.run("admin", f"{rules} --as=anybody")
    added = {tuple(line.split()) for line in office.run(dana, rules).splitlines()}
    added -= {tuple(line.split()) for line in anybody.splitlines()}
    assert added == {("configmaps", "[]", "[nodebake-status]", "[get]")}
    for words in ("get secrets", "get configmaps", "get pods", "run a --image=a"):
        assert "Forbidden" in office.run(dana, f"kubectl -n kube-system {words}", 1)


@pytest.mark.parametrize(("requested_days", "days"), [(None, 365), (730, 365), (30, 30)])
def test_no_user_gets_a_certificate_for_more_than_a_year(office: Office, requested_days: int | None, days: int) -> None:
    """The plug-in of 0.5.0 requests no lifetime, and the signer's own is that of the kubelets."""
    request = office.run("admin", "openssl req -new -newkey ed25519 -nodes -keyout key -subj /CN=dana 2>/dev/null")
    spec = {
        "request": base64.b64encode(request.encode()).decode(),
        "signerName": "kubernetes.io/kube-apiserver-client",
        "usages": ["client auth"],
        "expirationSeconds": requested_days and requested_days * 86400,
    }

    def allowed_s() -> int | None:
        body = {"metadata": {"name": "dana"}, "spec": spec}
        return office.stand.admin.call("POST", CSRS, body, query={"dryRun": "All"})["spec"].get("expirationSeconds")

    eventually(lambda: allowed_s() == days * 86400, "the API server applies the limit")


def test_a_revoked_kubeconfig_stays_revoked_if_the_name_is_granted_again(office: Office) -> None:
    office.publish(cluster())
    office.grant("dana", "first")
    office.grant("admin", "other")
    assert "already has a kubeconfig" in office.run("admin", "kubectl nodebake grant dana", 1)
    listing = office.run("admin", "kubectl -n kube-system get rolebindings -l nodebake.local/reader -o name")
    assert [line.partition("/")[2] for line in listing.split()] == ["nodebake:reader:admin", "nodebake:reader:dana"]
    office.run("admin", "kubectl -n kube-system delete rolebinding nodebake:reader:dana")
    office.grant("dana", "second")
    assert "may have been revoked" in office.run("first", "kubectl nodebake status --cluster", 1)
    office.run("other", "kubectl nodebake status --cluster")


def test_a_failed_grant_leaves_nothing(office: Office) -> None:
    before = (office.folder / "admin.conf").read_bytes()
    assert "File exists" in office.run("admin", "kubectl nodebake grant dana --output admin.conf", 1)
    assert (office.folder / "admin.conf").read_bytes() == before
    for name in ("system:admin", "a/O=system:masters", "a" * 32):
        assert "use up to 31" in office.run("admin", f"kubectl nodebake grant {name}", 1)
    broken = "printf '#!/bin/sh\\nexit 1' >openssl; chmod +x openssl; kubectl nodebake grant dana"
    assert "cannot run openssl" in office.run("admin", broken, 1)
    assert not list(office.folder.glob("*.reader.conf")) and not readers.review(office.stand.admin)


def test_problems_have_their_exit_codes_but_no_reasons(office: Office) -> None:
    office.grant("d" * 31, "dana")
    problems = [Problem(kind, ["shop/web"], f"it has printed {SECRET}") for kind in Kind]
    office.publish(cluster(*problems))
    assert "shop/web: pods do not run" in office.run("dana", "kubectl nodebake status --cluster")
    assert "shop/web: a backup is missing" in office.run("dana", "kubectl nodebake backup list", 1)
    office.run("dana", "kubectl nodebake status --cluster --strict", 1)

    status = cluster(*problems, machines=5000, fault=SECRET)
    assert SECRET not in str(publish_status.answers(status))
    office.publish(status)
    result = office.attempt("dana", "kubectl nodebake status --json --cluster")
    document = json.loads(result.stdout)
    assert (result.returncode, document["healthy"], len(document["machines"])) == (1, False, 5000)


def test_an_old_or_forged_status_is_never_shown(office: Office) -> None:
    office.grant("dana", "dana")
    for age_s in (400, -4000):
        office.publish(cluster(), age_s)
        output = office.run("dana", "kubectl nodebake status --cluster --json", 1)
        assert "cannot show a current status" in output and "healthy" not in output
        assert published.is_due(office.stand.admin, time.time())
    assert "only control planes" in office.run("admin", f"kubectl -n kube-system label cm {published.NAME} a=b", 1)


def test_checks_run_only_for_readers_and_only_when_due(office: Office, monkeypatch: pytest.MonkeyPatch) -> None:
    run = Mock(return_value=Mock(code=0))
    monkeypatch.setattr(published, "connect", lambda *_: nullcontext(office.stand.control_plane))
    monkeypatch.setattr(published, "run", run)
    published.refresh(Mock())
    assert run.call_count == 0
    office.grant("dana", "dana")
    published.refresh(Mock())
    assert run.call_count == 1
    office.publish(cluster())
    published.refresh(Mock())
    assert run.call_count == 1


def test_a_jump_of_the_revision_revokes_but_ordinary_writes_do_not(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(count: int) -> None:
        for _ in range(count):
            office.stand.admin.call("POST", CONFIG_MAPS, {"metadata": {"generateName": "filler-"}})

    office.grant("dana", "dana")
    monkeypatch.setattr(readers, "RESTORE_STEP", 100)  # a restore of etcd adds this number
    for _ in range(6):
        write(20)
        assert readers.review(office.stand.control_plane)
    write(100)
    assert not readers.review(office.stand.control_plane)
    office.wait_for_access("dana", is_allowed=False)
