"""The builds whose bundles and ISOs are on site."""

import random
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property

from nodebake.agent.controller.inventory import Inventory
from nodebake.agent.update.machine.convergence import Software
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.generation_record import Finished
from nodebake.protocol.updates.rotation import CA, Keys, RotationStep
from nodebake.protocol.updates.target import Build
from nodebake.protocol.updates.update_round import MachineEntry, SlotImage, UpdateRound

WITHOUT_ETCD = ("worker", "load-balancer")
_VERSIONS = {"kubernetes": "v1.36.1", "etcd": "v3.6.5", "runc": "v1.5.1"}
_NEW_VERSIONS = {"runc": {"runc": "v1.5.2"}, "minor": {"kubernetes": "v1.37.0"}}
_CHANGES = ("objects", "settings", "os", "os", "accounts", "accounts", "runc", "minor", "keys")
_MISTAKES = ("broken software", "broken network")


@dataclass(frozen=True, eq=False, repr=False)
class Edition:
    """One round of one build. Its digest, and that of the node files that it changes, is its number.

    Attributes:
        change: What distinguishes the build from its parent. Broken software passes its trial and fails afterwards.
            A broken network fails each trial. The next build corrects both.
        settings: Number of the last generation that has changed the payload or the settings.
        revocations: How many builds have removed a user so far.
    """

    manifest: UpdateRound
    change: str
    settings: int
    revocations: int

    def __repr__(self) -> str:
        return f"<{self.number} {self.change}>"

    @cached_property
    def number(self) -> int:
        return self.manifest.generation.number

    @property
    def digest(self) -> str:
        return str(self.number)

    @property
    def id(self) -> str:
        return self.manifest.generation.digest

    @property
    def os(self) -> str:
        return self.manifest.operating_systems[""].version

    @property
    def kubernetes(self) -> str:
        return self.manifest.versions["kubernetes"]

    @property
    def is_broken(self) -> bool:
        return self.change in _MISTAKES

    @cached_property
    def inventory(self) -> Inventory:
        return Inventory(self.number, self.manifest.lineage, "inventory", {}, {}, b"")

    @property
    def as_build(self) -> Build:
        return Build(self.manifest.generation, self.digest, self.kubernetes)

    @property
    def as_software(self) -> Software:
        return Software(self.digest, self.number, self.manifest.versions)

    @property
    def as_finished(self) -> Finished:
        return Finished(self.manifest.generation, self.manifest.keys, self.manifest.versions)


class Media:
    """A random line of builds. The first has only ISOs, and the last is not broken.

    Attributes:
        editions: Digest -> edition, for all rounds.
        builds: The last round of each build.
    """

    def __init__(self, chance: random.Random, roles: Mapping[str, str]) -> None:
        machines = {name: MachineEntry(role, node_files="1") for name, role in roles.items()}
        systems = {"": SlotImage("os-1", ())}
        manifest = UpdateRound(Lineage(Generation(1, "id-1")), _VERSIONS, Keys(), machines, operating_systems=systems)
        self.builds = [Edition(manifest, "founders", settings=1, revocations=0)]
        self.editions = {"1": self.builds[0]}
        for change in chance.sample(_CHANGES + _MISTAKES, chance.randint(2, 4)):
            self._add(change)
        if self.builds[-1].is_broken:
            self._add("settings")

    def of(self, build: Build) -> Edition:
        return self.editions[str(build.number)]

    def files(self, edition: Edition, name: str) -> Edition:
        """Return the last edition up to this one that has changed a machine's node files."""
        return self.editions[edition.manifest.machines[name].node_files]

    def rounds(self, build: Edition) -> list[Edition]:
        return [edition for edition in self.editions.values() if edition.id == build.id]

    def _add(self, change: str) -> None:
        parent = self.builds[-1]
        old = parent.manifest
        first = parent.number + 1
        has_rounds = change == "keys" or bool(old.keys.rotations)  # a full bundle repeats the last rotation
        spares_workers = change in ("objects", "os") and not (parent.is_broken or has_rounds)
        has_settings = change in ("settings", "runc", "minor") or "broken software" in (change, parent.change)
        rounds = [Keys(["rotation"], [CA], step) for step in RotationStep] if has_rounds else [Keys()]
        for number, keys in enumerate(rounds, first):
            machines = {
                name: item if spares_workers and item.role in WITHOUT_ETCD else item._replace(node_files=str(number))
                for name, item in old.machines.items()
            }
            manifest = replace(
                old,
                lineage=Lineage(Generation(number, f"id-{first}"), old.lineage.ancestors | {parent.id}),
                versions={**old.versions, **_NEW_VERSIONS.get(change, {})},
                keys=keys,
                machines=machines,
                operating_systems={"": SlotImage(f"os-{first}" if change == "os" else parent.os, ())},
            )
            settings = first if has_settings else parent.settings
            edition = Edition(manifest, change, settings, parent.revocations + (change == "accounts"))
            self.editions[edition.digest] = edition
        self.builds.append(edition)
