"""List the secrets of a store, and the encodings in which an artifact could contain them."""

import base64
from collections.abc import Iterator
from functools import cache

from nodebake.builder.credentials import pki, store

PASSWORD = "long-enough-password"


def values(stored: store.Secrets) -> dict[str, bytes]:
    """Return each secret of a store by its name: the number of a private key, or the text."""
    secrets = {f"{name} CA": pki.private_number(pair.key_pem) for name, pair in stored.authorities.items()}
    secrets |= {f"{owner}: {profile}": pki.private_number(key) for (owner, profile), key in stored.leaf_keys.items()}
    secrets |= {f"{owner}: token": token.secret.encode() for owner, token in stored.tokens.items()}
    secrets |= {f"{owner}: ssh": ssh_number(key.private) for owner, key in stored.ssh_host_keys.items()}
    secrets |= {f"{owner}: update": key.strip() for owner, key in stored.update_keys.items()}
    secrets |= {f"{owner}: passphrase": passphrase for owner, passphrase in stored.iso_passphrases.items()}
    secrets |= {"recovery": stored.recovery_identity.strip()} if stored.recovery_identity else {}
    return secrets | {
        "backup": stored.backup_key.strip(),
        "saved objects": stored.objects_keys.split()[0],
        "service account": pki.private_number(stored.service_account.private_pem),
        "signing": pki.private_number(stored.signing.private_pem),
        "encryption": stored.encryption_keys[1],
        "serials": stored.serial_seed,
        "password": PASSWORD.encode(),
    }


def ssh_number(private: bytes) -> bytes:
    """Return the 64 bytes of an Ed25519 host key. Their length and the second copy of the public key precede them."""
    blob = base64.b64decode(b"".join(private.splitlines()[1:-1]))
    public = blob.rindex(b"ssh-ed25519") + len("ssh-ed25519") + 4 + 32
    return blob[public + 4 : public + 4 + 64]


@cache
def forms(value: bytes) -> tuple[bytes, ...]:
    """Return the encodings of a value: plain, hexadecimal, base64 with each alignment, and base64 of that."""
    plain = (value, value.hex().encode(), value.hex().upper().encode())
    once = [piece for text in plain for piece in in_base64(text)]
    return (*plain, *once, *(piece for text in once for piece in in_base64(text)))


def in_base64(value: bytes) -> Iterator[bytes]:
    for shift in range(3):
        begun = value[(3 - shift) % 3 :]
        yield base64.b64encode(begun[: len(begun) // 3 * 3])
