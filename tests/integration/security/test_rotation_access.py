"""An administrator keeps access after every `doit rekey`. kubectl, the API servers and the controller are real.

Two API servers share one etcd. The first keeps the cluster's first keys, like a control plane that still waits for its
turn. The second gets the certificates of each round. The controller has only the objects from before the update, as
after a failed activation or a rollback.
"""

import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import combinations
from pathlib import Path
from secrets import token_hex

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.kube.client import MERGE
from nodebake.builder.credentials import certificates, fingerprints, pki, rotation, store
from nodebake.builder.credentials.profiles import admin_owner
from nodebake.builder.site import lock_file
from nodebake.builder.site.context import Build
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.tasks.steps.admin import AdminFiles
from nodebake.builder.util.progress import Lines
from nodebake.protocol import paths
from nodebake.protocol.administrators import ADMIN_BINDING
from nodebake.protocol.updates import facts
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rotation import CA, ENCRYPTION, KINDS, SERVICE_ACCOUNT
from tests.support import samples
from tests.support.kubernetes.plane import Stand, begun, eventually
from tests.support.machines.layout import on_loopback
from tests.support.updates.generations import NEWEST

pytestmark = [pytest.mark.gate, pytest.mark.needs("openssl")]
FIRST_PORT = 6443
SECOND_PORT = 6445
BINDING = f"/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/{ADMIN_BINDING}"
TLS_FILES = {
    "kube-apiserver.key": "--tls-private-key-file",
    "kube-apiserver.crt": "--tls-cert-file",
    "kubernetes-ca.crt": "--client-ca-file",
}
OWNERS = {"admin.conf": admin_owner("admin"), "only": "only"}
NAMES = (CA, SERVICE_ACCOUNT, ENCRYPTION, *OWNERS)  # API servers have none of the other keys
# The arguments of `doit rekey` before one update. A comma separates two commands, and "rename" changes clusterAdmins.
CHANGES = [
    *(" ".join(names) for count in range(len(NAMES)) for names in combinations(NAMES, count + 1)),
    "ca, admin.conf",
    "admin.conf, ca",
    "ca, ca",
    "ca admin.conf, encryption, ca admin.conf",
    "rename",
    "ca rename",
]


@dataclass(frozen=True)
class Site:
    stand: Stand

    def refusal(self, kubeconfig: Path, port: int = SECOND_PORT) -> str:
        """Return kubectl's error for a request that needs an administrator, or ""."""
        machine = self.stand.machine
        command = [f"{machine.binaries}/kubectl", f"--kubeconfig={kubeconfig}", "get", f"--raw={BINDING}"]
        command += [f"--server=https://{machine.localhost}:{port}", "--tls-server-name=kubernetes"]
        result = subprocess.run(command, capture_output=True, text=True)
        assert bool(result.returncode) == bool(result.stderr)
        return result.stderr

    def write_certificates(self, secrets: store.Secrets) -> list[bytes]:
        """Write the second API server's files. Return texts that its handshake has once it has loaded them."""
        cluster = self.stand.cluster
        node_files = certificates.for_node(cluster, cluster.nodes[0], secrets)
        files = {Path(file.path).name: file.data or b"" for file in node_files}
        marker = token_hex()
        now = datetime.now(UTC)
        files["kubernetes-ca.crt"] += pki.authority(
            pki.Subject(marker), pki.new_key("ecdsa-p256"), start=now, end=now + timedelta(1), serial_seed=bytes(32)
        )
        for name in TLS_FILES:
            (self.stand.folder / name).write_bytes(files[name])
        return [marker.encode(), *files["kube-apiserver.crt"].splitlines()]

    def serve(self, secrets: store.Secrets) -> None:
        """Move the second API server to a round."""
        expected = self.write_certificates(secrets)
        command = ["openssl", "s_client", "-showcerts", "-connect", f"{self.stand.machine.localhost}:{SECOND_PORT}"]

        def is_loaded() -> bool:
            handshake = subprocess.run(command, input=b"", capture_output=True).stdout
            return all(text in handshake for text in expected)

        eventually(is_loaded, "the API server has loaded the certificates")

    def confirm(self, build: Build) -> None:
        """Move the cluster's generation, as the confirmation of a plan does."""
        topics = dict(fingerprints.of(build.cluster, build.secrets))
        topics[facts.Topic.ADMINISTRATORS] = dict.fromkeys(build.cluster.admins, "")
        topics[facts.REVOKED] = facts.revoked_after(fingerprints.of(self.stand.cluster, self.stand.secrets), topics)
        write_atomic(
            self.stand.machine.path(paths.GENERATION_RECORD), GenerationRecord(replace(NEWEST, facts=topics)).to_json()
        )

    def reset(self) -> Path:
        """Return to the state before any update, and return the kubeconfig of that time."""
        stand = self.stand
        stand.machine.path(paths.GENERATION_RECORD).unlink(missing_ok=True)
        subject = {"kind": "User", "name": stand.secrets.admin_user("admin")}
        stand.admin.call("PATCH", BINDING, {"subjects": [subject]}, kind=MERGE)
        self.serve(stand.secrets)
        kubeconfig = stand.folder / "old.conf"
        kubeconfig.write_bytes(certificates.admin_conf(stand.cluster, stand.secrets, "admin"))
        return kubeconfig


@pytest.fixture(scope="module")
def site(binaries: Path, module_path: Path) -> Iterator[Site]:
    with begun(module_path, binaries, on_loopback(samples.single())) as (stand, _):
        site = Site(stand)
        site.write_certificates(stand.secrets)
        flags = [f"{flag}={module_path / name}" for name, flag in TLS_FILES.items()]
        artifact = stand.artifact(1)
        options = [f"--authority-key={stand.authority.key}", f"--runtime={module_path}/runtime"]
        options += [f"--artifact={artifact}", f"--target={artifact}/target.json"]
        with (
            stand.machine.running("kube-apiserver.service", f"--secure-port={SECOND_PORT}", *flags),
            stand.machine.running("nodebake-controller.service", *options),
        ):
            stand.applied(1)
            yield site


def rekeyed(stand: Stand, changes: str, folder: Path) -> Build:
    """Make changes in a copy of the secret store, and write the administrators' files."""
    cluster = replace(stand.cluster, file=folder / "site.yaml", admins=("alice" if "rename" in changes else "admin",))
    secrets = shutil.copytree(stand.folder / "secrets", folder / "secrets")
    now = datetime.now(UTC)
    for names in map(str.split, changes.split(",")):
        owners = [OWNERS[name] for name in names if name in OWNERS]
        store.rekey(secrets, cluster, owners, now=now, kinds=[name for name in names if name in KINDS])
    host = BuildHost(build=folder / "build", progress=Lines(), choices=lock_file.beside(cluster.file))
    build = Build(cluster, host, secrets, now)
    build.newest_secrets = store.open(secrets, cluster, now=now)
    AdminFiles(build).run(None)
    return build


@pytest.mark.parametrize("changes", CHANGES)
def test_a_kubeconfig_works_at_every_moment_and_the_stolen_one_does_not(
    site: Site, changes: str, tmp_path: Path
) -> None:
    old = site.reset()
    build = rekeyed(site.stand, changes, tmp_path)
    [new] = build.paths.kubeconfigs.values()
    has_new_ca = CA in changes.replace(",", "").split()
    during = new.with_suffix(".rotation.conf") if has_new_ca else new
    assert set(new.parent.glob("*.conf")) == {new, during}
    is_revoked = "admin.conf" in changes or "rename" in changes
    eventually(lambda: not site.refusal(old), "the old kubeconfig can start the update")

    site.confirm(build)

    if is_revoked:
        eventually(lambda: "Forbidden" in site.refusal(old), "the old key is revoked before any machine is updated")
    assert site.refusal(during) == ""
    rounds = rotation.rounds(build.secrets)
    for secrets in rounds:
        site.serve(secrets)
        assert site.refusal(during) == "", secrets.keys
        assert not is_revoked or site.refusal(old), secrets.keys
    assert site.refusal(new) == site.refusal(during, FIRST_PORT) == ""
    if has_new_ca:
        assert "logged in" in site.refusal(old)
        site.serve(rounds[0])  # a control plane that has gone back, or a thief of the old CA's key
        assert site.refusal(during) == ""
        assert "x509" in site.refusal(new), "the everyday kubeconfig must not trust a replaced CA"
