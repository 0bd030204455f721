"""An operator who follows pages of the runbook in the lab, and types only what the page says."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from recipes.lab.lab import Lab
from tests.conftest import Project
from tests.lab.updates import WHOLE, carry
from tests.support import runbook

Action = Callable[[], object] | None


@dataclass
class Operator:
    lab: Lab
    project: Project

    def follow(self, page: str, machine: str = "control-1", by_hand: Mapping[int, Action] = {}, **words: str) -> str:
        """Do all steps of a page, and return the output. Assert that each command prints what the page promises.

        machine: where steps run that are neither for the build host nor for the workstation
        by_hand: number -> action, for each step without commands. None means that nothing is left to do.
        words: the values of placeholders such as NAME
        """

        def filled(text: str) -> str:
            return re.sub(r"\b[A-Z]{3,}\b", lambda match: words.get(match[0], match[0]), text)

        outputs = []
        for step in runbook.steps(page):
            if step.text.startswith("[Update the cluster]"):
                outputs.append(self.update())
            elif step.commands:
                outputs.append(self._type(step.text, machine, filled(step.commands)))
                assert all(filled(text) in outputs[-1] for text in step.promised), (step, outputs[-1])
            elif action := by_hand[step.number]:
                action()
        return "".join(outputs)

    def update(self) -> str:
        def carry_file() -> None:
            carry(self.lab.machine("control-1"), self.lab.build / "update.iso")

        return self.follow("update-the-cluster", by_hand={1: None, 3: carry_file}, FILE="/root/update.iso")

    def _type(self, text: str, machine: str, commands: str) -> str:
        lab = self.lab
        shell = ("bash", "-eo", "pipefail", "-c")
        if text.startswith("**Build host**"):
            doit = f'.venv/bin/doit() {{ {shlex.join(self.project.command())} "$@" cluster={lab.cluster.file}; }}'
            script = f'{doit}; sudo() {{ "$@"; }}\n{commands}'
            done = subprocess.run([*shell, script], cwd=self.project.root, capture_output=True, text=True)
        elif text.startswith("**Workstation**"):
            lab.kubectl("version", "--client")  # puts the program into the lab's folder
            script = f"cd {lab.folder}; export HOME=$PWD PATH=$PWD:$PATH KUBECONFIG={lab.admin_conf}\n{commands}"
            done = lab.namespaces.run([*shell, script], check=False, timeout=WHOLE)
        else:
            done = lab.machine(machine).run(*shell, commands, check=False, stdin="y\n", timeout=2 * WHOLE)
        assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr
