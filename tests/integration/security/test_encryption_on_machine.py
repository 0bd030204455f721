"""Replace the key that encrypts Secrets in etcd, round by round, with a real API server."""

import base64
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from nodebake.agent.etcd.client import Credentials, Etcd
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import Api, ApiError
from nodebake.agent.kube.client_certificates import Authority, Identity
from nodebake.agent.update.coordinator import key_rotation
from nodebake.builder.credentials import rotation, store
from nodebake.builder.credentials.profiles import ETCD_PKI, PKI
from nodebake.builder.render import objects
from nodebake.protocol.updates.rotation import ENCRYPTION
from tests.support import samples
from tests.support.machines.layout import Layout, on_loopback

SECRETS = "/api/v1/namespaces/kube-system/secrets"


@contextmanager
def serving(machine: Layout, secrets: store.Secrets) -> Iterator[Api]:
    """Run the API server with the encryption keys of one round."""
    configuration = objects.document([objects.encryption_configuration(secrets.encryption_keys)])
    machine.path("/run/credentials/kube-apiserver.service/encryption.yaml").write_bytes(configuration)
    authority = Authority(*(machine.path(f"{PKI}/kubernetes-ca.{end}") for end in ("crt", "key")))
    identity = Identity(authority, machine.root / "masters.pem", "tests", "system:masters")
    api = Api(f"https://{machine.localhost}:6443", authority.certificate, identity)

    def is_ready() -> bool:
        with suppress(OSError, ApiError):
            return api.text("/readyz") == "ok"
        return False

    with machine.running("kube-apiserver.service") as running, closing(api):
        running.until_true(is_ready, "ready")
        yield api


def key_in_etcd(machine: Layout) -> bytes:
    files = (machine.path(f"{ETCD_PKI}/{name}") for name in ("client.crt", "client.key", "etcd-ca.crt"))
    query = {"key": base64.b64encode(b"/registry/secrets/kube-system/kept").decode()}
    answer = Etcd(Credentials(*files)).call("kv/range", query, url=f"https://{machine.localhost}:2379")
    return base64.b64decode(answer["kvs"][0]["value"]).removeprefix(b"k8s:enc:secretbox:v1:").partition(b":")[0]


def test_the_encryption_key_can_be_replaced_without_losing_secrets(binaries: Path, tmp_path: Path) -> None:
    cluster = on_loopback(samples.single())
    machine = Layout(tmp_path / "root", cluster, cluster.nodes[0], binaries)
    rotated = store.rekey(tmp_path / "secrets", cluster, (), now=datetime.now(UTC), kinds=[ENCRYPTION])
    _, trust, use, _ = rotation.rounds(rotated)
    with machine.running("etcd.service") as etcd:
        etcd.until("ready to serve client requests")
        with serving(machine, trust) as api:
            api.call("POST", SECRETS, {"metadata": {"name": "kept"}, "immutable": True, "data": {"word": "dGV4dA=="}})
            assert key_in_etcd(machine).startswith(b"baked-1-"), "other API servers may not have the new key yet"
        with serving(machine, use) as api:
            assert list(key_rotation.update_objects(System(machine.root), api, use.keys)) == [
                "encrypting Secrets with the new key: 1 to go"
            ]
            assert key_in_etcd(machine).startswith(b"baked-2-")
        with serving(machine, trust) as api:  # like an API server that has not switched yet, or has gone back
            assert api.call("GET", f"{SECRETS}/kept")["data"] == {"word": "dGV4dA=="}
