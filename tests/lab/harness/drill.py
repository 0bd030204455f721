"""A lab of `doit lab`, which a test drives only with the commands that an operator has."""

import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.builder.lab.host import LAB, Argument, LabError
from tests.conftest import Project
from tests.lab.harness.outside import Host
from tests.lab.harness.updates import WHOLE


@dataclass(frozen=True)
class Drill:
    """A cluster of a project, and its lab.

    Attributes:
        outside: The network namespace that gets the lab's routes, in place of the host's.
    """

    project: Project
    name: str
    outside: Host

    @property
    def build(self) -> Path:
        return self.project.root / "build" / self.name

    @property
    def file(self) -> Path:
        return self.project.clusters / f"{self.name}.yaml"

    def doit(self, *words: str, exit_code: int = 0) -> str:
        """Run `doit lab` or one of its commands, and return the output."""
        command = self.project.command(*words, f"cluster={self.file}")
        return _run(
            f"doit {' '.join(words)}", self.outside.command("env", "-C", self.project.root, *command), exit_code
        )

    def workstation(self, script: str, *, answer: str = "", exit_code: int | None = 0) -> str:
        """Run a script with kubectl and its plug-in, and return the output. `answer` is its standard input."""
        return _run(script, self.on_network("bash", "-eo", "pipefail", "-c", script), exit_code, answer)

    def kubectl(self, *words: str) -> str:
        """Return kubectl's output without printing it. Raise LabError if kubectl fails."""
        return host.run(self.on_network("kubectl", *words), timeout=120).stdout

    def on_network(self, *words: Argument) -> list[Argument]:
        """Return the command line that runs a program of the host on the machines' network."""
        home = f"HOME={self.build}"  # kubectl writes its cache to the home directory
        return ["env", home, f"PATH={self.build}:{host.PATH}", self.build / "lab/run", *words]

    def login(self, machine: str, script: str, *, answer: str = "", exit_code: int | None = 0) -> str:
        """Run a script as root on a machine, and return the output."""
        command = [self.build / "lab/shell", machine, "bash", "-eo", "pipefail", "-c", script]
        return _run(f"{machine}: {script}", command, exit_code, answer)

    def console(self, machine: str) -> str:
        return (self.build / f"lab/{machine}.console").read_text(errors="replace")

    def keep_logs(self) -> Path:
        """Write the consoles and journals of the running machines to a folder, and return that folder."""
        target = LAB / "failed" / self.name
        target.mkdir(parents=True, exist_ok=True)
        for console in self.build.glob("lab/*.console"):
            with suppress(OSError, LabError):
                journal = host.run([self.build / "lab/shell", console.stem, "journalctl", "--merge"], check=False)
                (target / f"{console.stem}.log").write_text(self.console(console.stem) + journal.stdout)
        return target


@contextmanager
def drill(project: Project, name: str) -> Iterator[Drill]:
    """Yield a Drill whose lab is not running yet. Stop the lab afterwards, and keep its logs if the block fails."""
    with closing(Host()) as outside:
        lab = Drill(project, name, outside)
        try:
            yield lab
        except Exception:
            print(f"The machines' logs are in {lab.keep_logs()}")
            raise
        finally:
            lab.doit("lab:down")


def _run(title: str, command: list[Argument], exit_code: int | None, answer: str = "") -> str:
    """Print a command with its output, and assert its exit code unless that is None."""
    print(f"$ {title}", flush=True)
    result = subprocess.run(
        command, input=f"{answer}\n", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=WHOLE
    )
    print(result.stdout, flush=True)
    assert "Traceback" not in result.stdout, result.stdout
    assert exit_code in (None, result.returncode), f"{title}: exit code {result.returncode}\n{result.stdout}"
    return result.stdout
