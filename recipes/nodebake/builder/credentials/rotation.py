"""Derive the keys that machines have while the shared keys of a running cluster are replaced.

`doit rekey ca` replaces keys in the secret store at once. A running cluster follows in three rounds, so that machines
of two consecutive rounds always accept each other (kubernetes.io: "Manual Rotation of CA Certificates"):

    trust    the old keys sign and encrypt, and the new keys are accepted too
    use      the new keys sign and encrypt, and the old keys are still accepted
    retire   the ordinary artifacts: only the new keys are accepted

Old encryption keys stay on control planes. They only decrypt, so that older backups of etcd can be restored.

The backup key and the workers' key are the newest ones in every round, and their predecessors only decrypt. A bundle
repeats old rounds with today's tokens and passwords, so no round may be encrypted for a key that a thief may have.
"""

from dataclasses import replace

from nodebake.builder.credentials.store import Secrets
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates.rotation import RotationStep


def rounds(secrets: Secrets) -> list[Secrets]:
    """Return the secrets of each round since the cluster's first keys. The list ends with these secrets."""
    if (old := secrets.previous) is None:
        return [secrets]
    new_keys = secrets.trusted
    old_keys = old.trusted
    both = {name: pem if pem == old_keys[name] else pem + old_keys[name] for name, pem in new_keys.items()}
    readable = {**old.encryption_keys, **secrets.encryption_keys}
    return [
        *rounds(old),
        replace(old, trusted=both, encryption_keys=readable, keys=secrets.keys._replace(step=RotationStep.TRUST)),
        replace(secrets, trusted=both, keys=secrets.keys._replace(step=RotationStep.USE)),
        secrets,
    ]


def in_round(secrets: Secrets, number: int) -> Secrets:
    """Return the secrets in one round (1 to 3) of the last rotation, or before the rotation (0).

    Raises:
        BakeError: The cluster's keys were never rotated.
    """
    if secrets.previous is None:
        raise BakeError("cannot build for a round: the cluster's keys were never replaced", remedy="remove round=")
    return rounds(secrets)[secrets.previous.keys.number + number]
