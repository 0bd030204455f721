"""A passphrase opens its file, and protects it equally well, however busy the host is."""

import os
import subprocess
import sys
from pathlib import Path

import pyrage
import pytest

from nodebake.builder.credentials import encryption, passphrases
from nodebake.builder.credentials.store_key import Key

SEED = bytes(32)
DECRYPT = """\
import sys
from pathlib import Path
from nodebake.builder.credentials.store_key import Key
key, file = map(Path, sys.argv[1:])
print(Key(key).decrypt(file.read_bytes(), file).decode())
"""


@pytest.fixture
def key(tmp_path: Path) -> Path:
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text("correct horse\n")
    return tmp_path / "key"


@pytest.mark.slow
@pytest.mark.needs("faketime")
def test_a_correct_passphrase_is_accepted_on_a_busy_host(tmp_path: Path, key: Path) -> None:
    """With a clock that runs 1,000 times too fast, all work seems to take that much longer."""
    file = tmp_path / "store.age"
    file.write_bytes(pyrage.passphrase.encrypt(b"secret", "correct horse"))
    command = ["faketime", "-f", "+0 x1000", sys.executable, "-c", DECRYPT, str(key), str(file)]
    assert subprocess.check_output(command, text=True) == "secret\n"


@pytest.mark.slow
def test_the_store_has_a_fixed_work_factor_and_a_new_salt_each_time(tmp_path: Path, key: Path) -> None:
    salts = set()
    for _ in range(2):
        encryption.encrypt(tmp_path / "store", Key(key), [])
        *_, salt, factor = (tmp_path / "store" / encryption.ENCRYPTED).read_bytes().split(b"\n")[1].split()
        assert factor == b"18"
        salts.add(salt)
    assert len(salts) == 2


@pytest.mark.parametrize("size", [0, 1, 65536, 65537, 131072])
def test_each_size_is_decrypted(size: int) -> None:
    content = os.urandom(size)
    assert passphrases.decrypt(passphrases.encrypt(content, b"word", SEED), b"word") == content


def test_a_wrong_passphrase_and_each_damage_are_noticed() -> None:
    data = passphrases.encrypt(b"content", b"word", SEED, work_factor=1)
    changed = [data[:at] + bytes([data[at] ^ 0x40]) + data[at + 1 :] for at in range(len(data))]
    shortened = [data[:at] for at in range(len(data))]
    without_last_chunk = passphrases.encrypt(bytes(65537), b"word", SEED)[:-17]
    too_costly = data.replace(b" 1\n", b" 40\n")
    for damaged in (*changed, *shortened, data + b"\0", without_last_chunk, too_costly):
        assert passphrases.decrypt(damaged, b"word") is None
    assert passphrases.decrypt(data, b"other") is None
