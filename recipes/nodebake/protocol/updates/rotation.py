"""The state of the cluster's shared keys. builder/credentials/rotation.py explains the three steps of a rotation."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from .. import paths
from ..errors import UpdateError
from ..typed_json import APPLY_AGAIN, Reader

# The kinds of shared keys, as named in `doit rekey`
CA = "ca"
SERVICE_ACCOUNT = "service-account"
ENCRYPTION = "encryption"
BACKUP = "backup-key"
WORKER_FILES = "workers-key"
KINDS = (CA, SERVICE_ACCOUNT, ENCRYPTION, BACKUP, WORKER_FILES)


class RotationStep(StrEnum):
    """A step of a key rotation. Each step is one round of an update."""

    TRUST = "trust"  # machines accept the new keys, but still use the old keys
    USE = "use"  # machines use the new keys, and still accept the old keys
    RETIRE = "retire"  # machines no longer accept the old keys


_STEPS = tuple(RotationStep)


class OutdatedKeysError(UpdateError):
    """An update bundle would bring back keys that the cluster has replaced."""

    def __init__(self) -> None:
        super().__init__(
            "cannot apply the update bundle: the cluster has newer keys than the bundle",
            "On the build host, build the bundle again with the newest copy of the secret store: doit update",
        )


class UnfinishedRotationError(UpdateError):
    """An update bundle would skip a step of a key rotation."""

    def __init__(self, remedy: str = "On the build host, build a full bundle: doit update include=all") -> None:
        super().__init__(
            "cannot apply the update bundle: the bundle lacks steps of the cluster's unfinished key rotation",
            remedy,
        )


class Keys(NamedTuple):
    """A state of the shared keys. The default is the state of a new cluster.

    Attributes:
        rotations: A random ID for each rotation so far. Two copies of a secret store never generate the same ID.
        kinds: The kinds of keys that the last rotation replaces.
        step: How far the last rotation has come.
    """

    rotations: Sequence[str] = ()
    kinds: Sequence[str] = ()
    step: RotationStep = RotationStep.RETIRE

    @property
    def number(self) -> int:
        """The number of rounds from the cluster's first keys to this state."""
        return len(_STEPS) * (len(self.rotations) - 1) + _STEPS.index(self.step) + 1

    @property
    def needs_renewal(self) -> bool:
        """True in the round in which kubelets and pods renew the credentials that the old keys have signed."""
        return self.step == RotationStep.USE and not {CA, SERVICE_ACCOUNT}.isdisjoint(self.kinds)

    def refusal(self, installed: Keys) -> UpdateError | None:
        """Return why a machine with the installed keys must not change to these keys, or None if it may."""
        if self.number < installed.number or not set(installed.rotations) <= set(self.rotations):
            return OutdatedKeysError()
        if self.number > installed.number + 1:
            return UnfinishedRotationError()
        return None


KEYS = Reader(Keys, paths.KEY_STATE, APPLY_AGAIN)


def read(file: Path = Path(paths.KEY_STATE)) -> Keys:
    """Read the state of the keys from the node files. Workers do not have it."""
    return KEYS.parse(file.read_bytes())
