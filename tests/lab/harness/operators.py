"""An operator who follows the manual in the lab, and types only what it says."""

import re
import shlex
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from tests.conftest import Project
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT
from tests.lab.harness.updates import BUNDLE, WHOLE, carry
from tests.support.builder.doit_runs import last_bundle
from tests.support.manual import runbook

Action = Callable[[], object] | None


@dataclass(frozen=True)
class Procedure:
    """A section of the manual, and what the operator needs to follow it.

    Attributes:
        section: The anchor of its heading.
        words: The values of placeholders such as NAME. ANSWER replaces the `y` that is typed on a machine.
        by_hand: The action for each step without commands, by the step's number. None means that nothing is left to do.
        machine: The machine for steps that are neither for the build host nor for the workstation.
    """

    section: str
    words: Mapping[str, str] = field(default_factory=dict)
    by_hand: Mapping[int, Action] = field(default_factory=dict)
    machine: str = "control-1"

    def fill(self, text: str) -> str:
        return re.sub(r"\b[A-Z]{3,}\b", lambda match: self.words.get(match[0], match[0]), text)


@dataclass
class Operator:
    """Without `has_plugin`, the operator logs in for each `kubectl nodebake`, as the manual allows."""

    lab: Lab
    project: Project
    has_plugin: bool = False

    def follow(self, section: str, machine: str = "control-1", by_hand: Mapping[int, Action] = {}, **words: str) -> str:
        """Do all steps of a section, and return the output. Procedure describes the arguments."""
        return self.follow_together(Procedure(section, words, by_hand, machine))

    def follow_together(self, *procedures: Procedure) -> str:
        """Follow sections with one update of the cluster for all of them, and return the output."""
        outputs = []
        remaining: list[tuple[Procedure, list[runbook.Step]]] = []
        for procedure in procedures:
            steps = runbook.steps(procedure.section)
            for index, step in enumerate(steps):
                if step.text.startswith("[Update the cluster]"):
                    remaining.append((procedure, steps[index + 1 :]))
                    break
                outputs.append(self.do(procedure, step))
        if remaining:
            outputs.append(self.update())
        for procedure, steps in remaining:
            outputs += [self.do(procedure, step) for step in steps]
        return "".join(outputs)

    def do(self, procedure: Procedure, step: runbook.Step) -> str:
        """Do one step, and return its output. Assert that the commands print what the page promises."""
        if not step.commands:
            if action := procedure.by_hand[step.number]:
                action()
            return ""
        answer = procedure.machine if "type the machine's name" in step.text else procedure.words.get("ANSWER", "y")
        output = self._type(step.text, procedure.machine, procedure.fill(step.commands), answer)
        assert all(procedure.fill(text) in output for text in step.promised), (step, output)
        return output

    def run(self, script: str) -> str:
        """Run a script on the workstation, and return all output."""
        return self.lab.namespaces.run(self.lab.workstation(f"exec 2>&1; {script}"), timeout=BOOT).stdout

    def update(self) -> str:
        """Update the cluster after a login on control-1."""

        def carry_file() -> None:
            carry(self.lab.machine("control-1"), last_bundle(self.lab.build))

        return self.follow("update-the-cluster", by_hand={1: None, 3: carry_file, 5: None}, FILE=BUNDLE)

    def _type(self, text: str, machine: str, commands: str, answer: str) -> str:
        lab = self.lab
        shell = ("bash", "-eo", "pipefail", "-c")
        needs_login = "kubectl nodebake" in commands and not self.has_plugin
        if needs_login:
            commands = re.sub(" --output .*", "", commands).replace("kubectl nodebake", "sudo nodebake")
        if text.startswith("**Build host**"):
            doit = f'.venv/bin/doit() {{ {shlex.join(self.project.command())} "$@" cluster={lab.cluster.file}; }}'
            script = f'{doit}; sudo() {{ "$@"; }}\n{commands}'
            done = subprocess.run([*shell, script], cwd=self.project.root, capture_output=True, text=True)
        elif text.startswith("**Workstation**") and not needs_login:
            stdin = "y\n" if self.has_plugin else None
            done = lab.namespaces.run(lab.workstation(commands), check=False, stdin=stdin, timeout=WHOLE)
        else:
            done = lab.machine(machine).run(*shell, commands, check=False, stdin=f"{answer}\n", timeout=2 * WHOLE)
        assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr
