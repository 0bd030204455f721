"""Test that machines of two consecutive rounds of a key rotation accept each other."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise, permutations
from pathlib import Path

import pytest

from nodebake.builder.credentials import certificates, rotation, store
from nodebake.builder.credentials.profiles import ETCD_PKI, PKI
from nodebake.protocol.updates.rotation import CA, KINDS, SERVICE_ACCOUNT, UnfinishedRotationError
from tests.support import samples
from tests.support.security.certificates import Refused, handshake

CLUSTER = samples.ha()
NOW = datetime.now(UTC)
# CA -> paths of a server's and a client's certificate
CONNECTIONS = {
    "kubernetes": (f"{PKI}/kube-apiserver", f"{PKI}/kube-apiserver-kubelet-client"),
    "etcd": (f"{ETCD_PKI}/peer", f"{ETCD_PKI}/peer"),
    "front-proxy": (f"{PKI}/content", f"{PKI}/front-proxy-client"),
}


@pytest.fixture
def rounds(tmp_path: Path) -> list[store.Secrets]:
    """All rounds of three rotations."""
    first = store.open(tmp_path / "store", CLUSTER, now=NOW)
    for kinds in (KINDS, [SERVICE_ACCOUNT], KINDS):
        store.rekey(tmp_path / "store", CLUSTER, (), now=NOW, kinds=kinds)
    rounds = rotation.rounds(store.open(tmp_path / "store", CLUSTER, now=NOW))
    in_all_rounds = ("tokens", "backup_key", "retired_backup_keys", "objects_keys", "update_keys")
    assert replace(rounds[0], **{name: getattr(first, name) for name in in_all_rounds}) == first
    assert not {*first.tokens.values()} & {*rounds[0].tokens.values()}
    return rounds


def connect(authority: str, server: store.Secrets, client: store.Secrets, folder: Path) -> None:
    pairs = []
    trusted = []
    for secrets, path in zip((server, client), CONNECTIONS[authority], strict=True):
        files = {file.path: file.data or b"" for file in certificates.for_node(CLUSTER, CLUSTER.nodes[0], secrets)}
        pairs.append((files[f"{path}.crt"], files[f"{path}.key"]))
        trusted.append(files[f"{PKI}/{authority}-ca.crt"])
    handshake(pairs[0], pairs[1], server_ca=trusted[1], client_ca=trusted[0], name="localhost", tmp_path=folder)


@pytest.mark.slow
def test_neighbouring_rounds_accept_each_other(rounds: list[store.Secrets], tmp_path: Path) -> None:
    for writer, reader in (order for pair in pairwise(rounds) for order in permutations(pair)):
        for authority in CONNECTIONS:
            connect(authority, reader, writer, tmp_path)
        assert writer.service_account.public_pem in reader.trusted[SERVICE_ACCOUNT]
        assert next(iter(writer.encryption_keys.items())) in reader.encryption_keys.items()


def test_the_last_round_refuses_the_old_keys(rounds: list[store.Secrets], tmp_path: Path) -> None:
    for authority in CONNECTIONS:
        with pytest.raises(Refused):
            connect(authority, rounds[3], rounds[1], tmp_path)
    assert rounds[0].service_account.public_pem not in rounds[3].trusted[SERVICE_ACCOUNT]
    assert list(rounds[-1].encryption_keys) == [3, 2, 1] and len(set(rounds[-1].encryption_keys.values())) == 3


def test_a_client_with_the_first_ca_still_verifies_the_api_server(rounds: list[store.Secrets], tmp_path: Path) -> None:
    connect("kubernetes", rounds[-1], replace(rounds[-1], trusted=rounds[0].trusted), tmp_path)


def test_only_the_named_keys_change(rounds: list[store.Secrets]) -> None:
    before, after = (set(certificates.for_node(CLUSTER, CLUSTER.nodes[0], rounds[number])) for number in (3, 6))
    assert {file.path for file in before ^ after} == {f"{PKI}/sa.key", f"{PKI}/sa.pub"}
    assert rounds[3].encryption_keys == rounds[6].encryption_keys


def test_a_control_plane_takes_only_its_round_and_the_next(rounds: list[store.Secrets]) -> None:
    installed = rounds[4].keys
    assert [secrets.keys.number for secrets in rounds if not secrets.keys.refusal(installed)] == [4, 5]
    assert isinstance(rounds[6].keys.refusal(installed), UnfinishedRotationError)
    assert "secret store" in str(installed._replace(rotations=["another", "copy"]).refusal(installed))


def test_new_cas_may_have_another_lifetime(tmp_path: Path) -> None:
    store.open(tmp_path / "store", CLUSTER, now=NOW)
    longer = replace(CLUSTER, validity=replace(CLUSTER.validity, ca=timedelta(days=5000)))
    later = NOW + timedelta(days=9)
    store.rekey(tmp_path / "store", longer, (), now=later, kinds=[CA])
    secrets = store.open(tmp_path / "store", longer, now=later)
    assert secrets.authorities_end - secrets.generated == timedelta(days=5009)
