from itertools import permutations

import pytest

from nodebake.builder.credentials import pki, store
from nodebake.protocol.artifacts import manifest
from nodebake.protocol.artifacts.manifest import Manifest, ManifestKind, Part, claimed_key, parse, verify
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode
from tests.support.install.manifests import each_byte_flipped, newer_format, signed, signer

SEED = Manifest(ManifestKind.SEED, "id", {"serial": "A 1", "macs": ""}, (Part("a b/c", "5" * 64, 9 << 30),))


def refusal(content: bytes, kind: ManifestKind = ManifestKind.SEED) -> InstallError:
    with pytest.raises(InstallError) as caught:
        verify(content, kind, signer().signing.public_pem, pki.is_valid_signature)
    return caught.value


@pytest.mark.needs("openssl")
def test_openssl_verifies_what_the_build_host_signs() -> None:
    content = store.sign_manifest(signer(), SEED)
    key = claimed_key(content)
    assert key == signer().signing.public_pem
    assert verify(content, SEED.kind, key) == parse(SEED.encode()) == SEED
    with pytest.raises(InstallError, match="signature is not valid"):
        verify(content.replace(b"A 1", b"A 2"), SEED.kind, key)


def test_every_changed_missing_or_added_byte_is_refused() -> None:
    content = store.sign_manifest(signer(), SEED)
    truncated = (content[:length] for length in range(len(content)))
    extended = (content + b"\n", b"\n" + content, content * 2, content[:-1] + b"=\n")
    for changed in (*each_byte_flipped(content), *truncated, *extended):
        assert refusal(changed).exit_code in (ExitCode.BAD_SIGNATURE, ExitCode.CORRUPT_ARTIFACT)


def test_no_kind_stands_in_for_another() -> None:
    for kind, expected in permutations(ManifestKind, 2):
        assert f"its kind is {kind}, not {expected}" in refusal(signed(kind, [], signer()), expected).problem


def test_only_a_correctly_signed_newer_format_names_a_version() -> None:
    content = newer_format(signer())
    assert refusal(content).exit_code is ExitCode.UNKNOWN_FORMAT
    assert "needs Nodebake 7.0.0" in refusal(content).problem
    assert refusal(content.replace(b"7.0.0", b"8.0.0")).exit_code is ExitCode.BAD_SIGNATURE


@pytest.mark.parametrize("kind", list(ManifestKind))
def test_media_of_0_3_are_refused(kind: ManifestKind, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as old:
        old.setattr(manifest, "_format_of", lambda _: (1, "0.1.0"))
        content = signed(kind, [], signer())
    assert "Nodebake 0.3 has built it" in refusal(content, kind).problem


def test_a_value_cannot_add_a_line() -> None:
    with pytest.raises(ValueError, match="line break"):
        SEED._replace(fields={"serial": "1\n# until 9"}).encode()
