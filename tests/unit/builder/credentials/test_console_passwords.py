"""The console passwords, judged by the system's crypt(3)."""

import re

from nodebake.builder.credentials import console_passwords
from tests.support.security.libcrypt import crypt

SEED = bytes(range(32))


def test_libcrypt_accepts_the_hash_for_its_password_only() -> None:
    for number in range(200):
        password = console_passwords.derive(SEED, f"worker-{number}")
        hashed = console_passwords.hashed(password, f"cluster worker-{number}")
        assert crypt(password, hashed) == hashed
        assert crypt(password[:-1], hashed) != hashed


def test_passwords_differ_and_use_only_keys_that_common_layouts_share() -> None:
    passwords = {console_passwords.derive(seed, name) for seed in (SEED, SEED[::-1]) for name in ("a", "b")}
    passwords |= {console_passwords.generate(), console_passwords.generate()}
    assert len(passwords) == 6
    assert all(re.fullmatch("[b-lnrt-v]{24}", password) for password in passwords)


def test_the_first_password_never_changes() -> None:
    """Installed machines have this password, and no secret store has a copy."""
    assert console_passwords.derive(SEED, "control-1") == "vlcbiduiiehekdlfrejuhbnf"
