"""Name the state of the cluster's shared keys. recipes/credentials/rotation.py explains the three steps."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple, get_args

Step = Literal["trust", "use", "retire"]
STEPS: tuple[Step, ...] = get_args(Step)
KINDS = CA, SERVICE_ACCOUNT, ENCRYPTION = "ca", "service-account", "encryption"  # as named in `doit rekey`
FILE = "/etc/nodebake/keys.json"  # on control planes
OUTDATED = "the cluster has newer keys than the file. Build it with the newest copy of the secret store"
UNFINISHED = "the cluster has not finished replacing its keys. Build the file again: doit update include=all"


class Keys(NamedTuple):
    """A state of the shared keys. The default is that of a new cluster.

    rotations: a random ID for each rotation so far. Two copies of a secret store never generate the same ID.
    kinds, step: what the last rotation replaces, and how far it has come
    """

    rotations: Sequence[str] = ()
    kinds: Sequence[str] = ()
    step: Step = "retire"

    @property
    def number(self) -> int:
        """The number of rounds from the cluster's first keys to this state."""
        return len(STEPS) * (len(self.rotations) - 1) + STEPS.index(self.step) + 1

    @property
    def needs_renewal(self) -> bool:
        """True in the round in which kubelets and pods exchange what the old keys have signed."""
        return self.step == "use" and not {CA, SERVICE_ACCOUNT}.isdisjoint(self.kinds)

    def refusal(self, installed: Keys) -> str | None:
        """Return why a control plane with the installed keys must not switch to these keys, with the remedy."""
        if self.number < installed.number or not set(installed.rotations) <= set(self.rotations):
            return OUTDATED
        if self.number > installed.number + 1:
            return UNFINISHED
        return None


def step_of(number: int) -> Step:
    return STEPS[(number - 1) % len(STEPS)]


def read(file: Path = Path(FILE)) -> Keys:
    return Keys(**json.loads(file.read_text()))
