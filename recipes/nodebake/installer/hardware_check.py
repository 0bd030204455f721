"""Compare a machine's interfaces and disks with its seed, and with the answers from the console."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from nodebake.installer.disks import Content, Disk
from nodebake.installer.policy import REBUILD, Policy, refusal
from nodebake.protocol.artifacts import disk_layout
from nodebake.protocol.artifacts.installer_settings import Settings
from nodebake.protocol.errors import AgentError
from nodebake.protocol.machine import interfaces
from nodebake.protocol.machine.choices import Choices
from nodebake.protocol.machine.interfaces import Interface
from nodebake.protocol.machine.neighbours import Fault, Finding, Segment
from nodebake.protocol.machine.netplan import AUTOMATIC_CARD

IGNORE = "ignore"  # the answer to all questions about the network


class Purpose(Enum):
    MACHINE = "the lost machine that this hardware replaces,"
    INTERFACE = "the interface to use instead of"
    DATA = "the disk to use as the data disk"
    SYSTEM = "the disk for"
    NETWORK = "the fault of the network"


class Question(NamedTuple):
    """A request. The subject is a machine's name, a netplan ID, a data disk's device, a disk's role, or a fault."""

    purpose: Purpose
    subject: str


Answer = Disk | Interface | str
Answers = Mapping[Question, Answer]


class HardwareCheck:
    """The result of one comparison. An answer lapses if its disk has changed or is gone.

    Attributes:
        problems: Why the installation cannot begin.
        questions: Their answers would solve these problems.
        targets: The disks for the operating system.
        to_erase: The data disks that first boot would not accept as empty.
        warnings: What may be wrong, but does not stop the installation.
    """

    def __init__(
        self, settings: Settings, cards: Sequence[Interface], disks: Sequence[Disk], answers: Answers, reinstall: bool
    ) -> None:
        self.problems: list[AgentError] = []
        self.questions: list[Question] = []
        self.warnings: list[Finding] = []
        self.targets: tuple[Disk, ...] = ()
        self.to_erase: list[Disk] = []
        self.interfaces = cards
        self.disks = disks
        self._settings = settings
        self._answers = {key: disk for key, disk in answers.items() if isinstance(disk, Disk) and disk in disks}
        selectors = self._check_interfaces(answers)
        data_disks = {device: self._check_data_disk(device, label) for device, label in settings.data_disks.items()}
        chosen = [disk for question, disk in self._answers.items() if question.purpose is Purpose.SYSTEM]
        reserved = [disk.path for disk in data_disks.values() if disk]
        owner = disk_layout.esp_name(settings.marker)
        link_target = settings.rule.path and os.path.realpath(settings.rule.path)
        self.policy = Policy(disks, settings.rule, reserved, owner, reinstall, link_target, chosen, settings.disk_gib)
        self._check_system_disks()
        moved = {
            device: disk.port or disk.path
            for device, disk in data_disks.items()
            if disk and disk.path != os.path.realpath(device)
        }
        self.choices = Choices(selectors, moved, [str(disk) for disk in chosen])

    def check_identity(self, problems: Mapping[str, AgentError], answers: Answers) -> None:
        """Add the result of Machine.identity_problems(). No other question comes before it is answered."""
        question = Question(Purpose.MACHINE, self._settings.name)
        if problems and question in answers:
            self.choices = self.choices._replace(replaced=list(problems))
        elif problems:
            self.problems = [next(iter(problems.values()))]
            self.questions = [] if self.policy.installed and not self.policy.reinstall else [question]

    def check_network(self, findings: Sequence[tuple[str, Finding]], answers: Answers) -> None:
        """Add the result of network.check()."""
        for identifier, finding in findings:
            question = Question(Purpose.NETWORK, finding.problem)
            if finding.fault is Fault.NO_ANSWER:
                self.warnings.append(finding)
            elif question in answers:
                self.choices = self.choices._replace(ignores_network=True)
            else:
                self.problems.append(refusal(finding.problem, f"{finding.remedy}. To install anyway, type {IGNORE}"))
                if finding.fault is Fault.OTHER_INTERFACE and identifier in self._settings.network["ethernets"]:
                    self.questions.insert(0, Question(Purpose.INTERFACE, identifier))
                self.questions.append(question)

    def is_open(self, *purposes: Purpose) -> bool:
        """Return whether a question with one of these purposes is unanswered."""
        return any(question.purpose in purposes for question in self.questions)

    def objection(self, disk: Disk) -> str:
        """Return why a disk cannot answer the first question, or an empty text."""
        if disk in self._answers.values():
            return "already chosen"
        if disk.label in self._settings.data_disks.values() and self._has_expected_encryption(disk):
            return "it has this machine's data"
        return self.policy.objection(disk, is_for_system=self.questions[0].purpose is Purpose.SYSTEM)

    def _has_expected_encryption(self, disk: Disk) -> bool:
        return disk.summary.startswith("crypto_LUKS") == bool(self._settings.recovery_recipient)

    def _check_interfaces(self, answers: Answers) -> dict[str, str]:
        network = self._settings.network
        chosen = {key.subject: answer.selector for key, answer in answers.items() if isinstance(answer, Interface)}
        free = [interface for interface in self.interfaces if interface.selector not in chosen.values()]
        if AUTOMATIC_CARD not in chosen:
            segment = Segment(self._settings.addresses.get(AUTOMATIC_CARD, ()), self._settings.neighbours)
            chosen |= interfaces.default_choice(network, free, segment.leading_here)
        if reasons := interfaces.problems(network, self.interfaces, chosen):
            remedy = f"check the cables. Or correct machineNetwork {REBUILD}"
            self.problems.append(refusal(", and ".join(reasons.values()), remedy))
            self.questions += [Question(Purpose.INTERFACE, name) for name in reasons]
        return chosen

    def _check_data_disk(self, device: str, label: str) -> Disk | None:
        if surviving := [disk for disk in self.disks if disk.label == label and self._has_expected_encryption(disk)]:
            return surviving[0]
        question = Question(Purpose.DATA, device)
        named = next((disk for disk in self.disks if disk.path == os.path.realpath(device)), None)
        if not named and Path(device).is_block_device():
            return None  # a partition, which first boot checks
        disk = self._answers.get(question, None if named in self._answers.values() else named)
        if not disk or (disk.content is not Content.EMPTY and question not in self._answers):
            reason = f"the data disk {device} " + (f"is not empty: {disk.summary}" if disk else "is missing")
            self.problems.append(refusal(reason, f"attach an empty disk. Or correct operatingSystem.disks {REBUILD}"))
            self.questions.append(question)
        elif disk.summary != "empty":
            self.to_erase.append(disk)
        return disk

    def _check_system_disks(self) -> None:
        roles = ["the first half of the mirror", "the second half of the mirror"]
        questions = [Question(Purpose.SYSTEM, role) for role in (roles if self.policy.rule.mirror else ["the system"])]
        try:
            self.targets = self.policy.choose()
        except AgentError as error:
            self.problems.append(error)
            self.questions += [question for question in questions if question not in self._answers]
            if self.policy.installed and not self.policy.reinstall:
                self.problems = [error]
                self.questions = []
