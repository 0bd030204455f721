"""Let the operator answer the hardware check's questions at the console. None blocks an unattended machine."""

from __future__ import annotations

import time
from pathlib import Path

from nodebake.installer.console import Console
from nodebake.installer.disks import Content
from nodebake.installer.hardware_check import IGNORE, Answer, HardwareCheck, Purpose, Question
from nodebake.protocol.artifacts.installer_settings import Settings
from nodebake.protocol.machine.interfaces import Interface


class Dialogue:
    """The answers so far. A disk with data, or an interface without a link, has to be named twice in a row."""

    def __init__(self, console: Console) -> None:
        self.answers: dict[Question, Answer] = {}
        self._console = console
        self._unconfirmed: tuple[Question, Answer] | None = None
        self._reply = ""
        self._settings: Settings | None = None

    def begin(self, settings: Settings) -> None:
        """Forget the answers that were given for another ISO."""
        if settings != self._settings:
            self.answers = {}
        self._settings = settings

    def ask(self, text: str, check: HardwareCheck | None, seconds: float) -> None:
        """Show a text with the check's first question. Return after an accepted answer, or after `seconds`."""
        if not check or not check.questions:
            self._console.show(text, "", seconds)
            return
        question = check.questions[0]
        request = f"To continue now, type the name of {question.purpose.value} {question.subject}:"
        options: dict[str, Answer] = {Path(disk.path).name: disk for disk in check.disks}
        if question.purpose is Purpose.INTERFACE:
            options = {interface.name: interface for interface in check.interfaces}
        elif question.purpose is Purpose.MACHINE:
            options = {question.subject: question.subject}
        elif question.purpose is Purpose.NETWORK:
            options = {}
            request = f"The installer continues when the network is corrected. Or type {IGNORE}:"
        if self._unconfirmed and self._unconfirmed not in [(question, option) for option in options.values()]:
            self._unconfirmed = None
            self._reply = ""
        deadline = time.monotonic() + seconds
        while True:
            prompt = self._reply if self._unconfirmed else self._reply + request
            name = self._console.show(text, prompt, deadline - time.monotonic()).removeprefix("/dev/")
            if not name:
                return
            self._reply = self._consider(check, name, options.get(name))
            if not self._reply:
                return

    def _consider(self, check: HardwareCheck, name: str, answer: Answer | None) -> str:
        """Accept an answer and return an empty text, or return the reply."""
        question = check.questions[0]
        is_confirmed = self._unconfirmed == (question, answer)
        self._unconfirmed = None
        if name == IGNORE and check.is_open(Purpose.NETWORK):
            self.answers |= {fault: name for fault in check.questions if fault.purpose is Purpose.NETWORK}
            self._console.say("Nodebake: these faults of the network are ignored. Checking again")
            return ""
        if answer is None:
            return "Nothing was selected: that name is not in the list.\n"
        warning = ""
        if isinstance(answer, str):
            warning = f"Two machines named {name} would damage the cluster.\nIf the old one stays off"
        elif isinstance(answer, Interface):
            warning = "" if answer.has_link else f"{name} has no link.\nTo use it anyway"
        elif objection := check.objection(answer):
            return f"Cannot use {name}: {objection}.\n"
        elif answer.content is not Content.EMPTY:
            warning = f"{answer}: {answer.summary}\nTo DESTROY all data on this disk"
        if warning and not is_confirmed:
            self._unconfirmed = (question, answer)
            return f"{warning}, type {name} again. To go back, type no:"
        if isinstance(answer, Interface):  # its earlier question is open again
            self.answers = {key: other for key, other in self.answers.items() if getattr(other, "name", "") != name}
        self.answers[question] = answer
        self._console.say(f"Nodebake: {name} is chosen. Checking again")
        return ""
