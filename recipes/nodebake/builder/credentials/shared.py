"""Generate the keys that a whole cluster shares, as files of the secret store: path -> content."""

import base64
import secrets
from collections.abc import Collection, Mapping
from datetime import datetime
from functools import partial

from nodebake.builder.credentials import pki
from nodebake.builder.credentials.profiles import AUTHORITIES, BACKDATED, KeyPair
from nodebake.builder.model.cluster import Cluster, KeyType
from nodebake.protocol.updates.rotation import CA, ENCRYPTION, KINDS, SERVICE_ACCOUNT


def first(cluster: Cluster, now: datetime) -> dict[str, bytes]:
    """Return the keys of a new cluster."""
    permanent = {"serial.seed": _random_line(), **_pair("signing", "ecdsa-p256")}
    return permanent | generate(cluster, KINDS, permanent, now)


def generate(cluster: Cluster, kinds: Collection[str], present: Mapping[str, bytes], now: datetime) -> dict[str, bytes]:
    """Generate new shared keys.

    Args:
        cluster: Provides the key type and the lifetime of CAs.
        kinds: The keys to generate, from keys.KINDS.
        present: The files that the store has: path -> content.
        now: When the lifetime of new CAs begins (UTC).

    Returns:
        The new files of the store: path -> content.
    """
    files: dict[str, bytes] = {}
    if CA in kinds:
        files |= _authorities(cluster, present, now)
    if SERVICE_ACCOUNT in kinds:
        files |= _pair("service-account", cluster.key_type)
    if ENCRYPTION in kinds:
        files["encryption.key"] = _random_line()
    return files


def _authorities(cluster: Cluster, present: Mapping[str, bytes], now: datetime) -> dict[str, bytes]:
    seed = base64.b64decode(present["serial.seed"])
    old = _main_authority(present)
    issue = partial(pki.authority, start=now - BACKDATED, end=now + cluster.validity.ca, serial_seed=seed)
    # Some clients choose among CAs by name alone.
    label = f"{cluster.name[:55]} {secrets.token_hex(4)}" if old else cluster.name
    country, organization, unit = cluster.ca_subject
    units = [unit] if unit else []
    if organization and old:
        units.append(label)
    files = {}
    for spec in AUTHORITIES:
        subject = pki.Subject(spec.common_name, organization or label, country=country, units=tuple(units))
        key = pki.new_key(cluster.key_type)
        is_main = spec.name == "kubernetes"
        files[f"ca/{spec.name}.key"] = key
        files[f"ca/{spec.name}.crt"] = issue(subject, key, signs_successor=is_main)
        if is_main and old:
            files["ca/cross-signed.crt"] = issue(subject, key, signs_successor=True, predecessor=old)
    return files


def _main_authority(files: Mapping[str, bytes]) -> KeyPair | None:
    if (certificate := files.get("ca/kubernetes.crt")) is None:
        return None
    return KeyPair(certificate, files["ca/kubernetes.key"])


def _pair(name: str, key_type: KeyType) -> dict[str, bytes]:
    key = pki.new_key(key_type)
    return {f"{name}.key": key, f"{name}.pub": pki.public_pem(key)}


def _random_line() -> bytes:
    return base64.b64encode(secrets.token_bytes(32)) + b"\n"
