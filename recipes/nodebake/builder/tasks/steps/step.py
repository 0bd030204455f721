"""The interface of a build step, and base classes for steps per architecture, payload, machine or cluster."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from nodebake.builder.model.cluster import Arch, Node, Role
from nodebake.builder.site.context import Build


class PayloadKey(NamedTuple):
    role: Role
    arch: Arch


class Step[Key](ABC):
    """Builds one kind of artifact, once for each key.

    Attributes:
        parallel: Whether other processes may run it, at the same time as other tasks.
        uses_lock: Whether it reads and extends the lock file.
    """

    parallel: ClassVar[bool] = False
    uses_lock: ClassVar[bool] = False

    def __init__(self, build: Build) -> None:
        self.build = build

    @abstractmethod
    def keys(self) -> Sequence[Key]:
        """Return the keys that this step can run for."""

    @abstractmethod
    def name(self, key: Key) -> str:
        """Return the key as it is written on the command line: `doit STEP:NAME`."""

    @abstractmethod
    def keys_for(self, consumer: Any) -> Sequence[Key]:
        """Return the keys whose outputs a later step needs.

        Args:
            consumer: The later step's key; None if that step runs for the whole cluster.
        """

    def inputs(self, key: Key) -> Mapping[str, object] | None:
        """Return what the outputs depend on besides the source code and the outputs of earlier steps, as JSON values.

        None: this step runs each time.
        """
        return {}

    def outputs(self, key: Key) -> Sequence[Path]:
        """Return the files that run() writes. The first one changes whenever another one does."""
        return []

    def deliverables(self, key: Key) -> Sequence[Path]:
        """Return the files of the last run() that are handed over to a site. SHA256SUMS lists them."""
        return []

    def is_intact(self, key: Key) -> bool:
        """Return whether the outputs are as run() wrote them, and what they refer to still exists."""
        return True

    @abstractmethod
    def run(self, key: Key) -> None:
        """Write the outputs.

        Raises:
            BakeError: If that is impossible.
        """


class ArchitectureStep(Step[Arch]):
    uses_lock = True

    def keys(self) -> Sequence[Arch]:
        return sorted({arch for _, arch in self.build.cluster.payloads})  # called for each of thousands of machines

    def name(self, key: Arch) -> str:
        return key

    def keys_for(self, consumer: Any) -> Sequence[Arch]:
        if consumer is None:
            return self.keys()
        return [consumer if isinstance(consumer, str) else consumer.arch]  # type: ignore[list-item]


class PayloadStep(Step[PayloadKey]):
    uses_lock = True

    def keys(self) -> Sequence[PayloadKey]:
        return [PayloadKey(role, arch) for role, arch in self.build.cluster.payloads]

    def name(self, key: PayloadKey) -> str:
        return f"{key.role}-{key.arch}"

    def keys_for(self, consumer: Any) -> Sequence[PayloadKey]:
        # The generation covers the digests of all payloads.
        if consumer is None or isinstance(consumer, Node):
            return self.keys()
        return [PayloadKey(consumer.role, consumer.arch)]


class MachineStep(Step[Node]):
    parallel = True

    def keys(self) -> Sequence[Node]:
        return self.build.cluster.nodes

    def name(self, key: Node) -> str:
        return key.name

    def keys_for(self, consumer: Any) -> Sequence[Node]:
        return self.keys() if consumer is None else [consumer]


class ClusterStep(Step[None]):
    """Runs once, for the whole cluster."""

    def keys(self) -> Sequence[None]:
        return [None]

    def name(self, key: None) -> str:
        return self.build.cluster.name

    def keys_for(self, consumer: Any) -> Sequence[None]:
        return [None]
