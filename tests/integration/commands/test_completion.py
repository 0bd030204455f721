"""Shell completion: the candidates in a site, and the Tab key in real shells."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from nodebake.builder.commands.new import create_site

CANDIDATES = {
    "doit no": ["node", "node:"],
    "doit ver": ["verify"],
    "doit admin ver": [],
    "doit _": [],
    "doit disk:w": ["disk:worker-1", "disk:worker-2", "disk:worker-3"],
    "doit info c": ["cluster=", "control-1"],
    "doit rekey a": ["accept=", "admin.conf", "after="],
    "doit rekey service": ["service-account"],
    "doit diff --e": ["--exit-code"],
    "doit update os=": ["os=current", "os=locked"],
    "doit update --si": ["--since"],
    "doit update --os ": ["current", "locked"],
    "doit --cluster other.yaml info ma": ["main-1"],
    "doit new fra2 sub": ["subnet="],
    "doit completion ": ["bash", "zsh"],
    "doit cluster=other.yaml info ma": ["main-1"],
    "doit cluster=missing.yaml va": ["validate"],
    "doit cluster=": [],
    "doit verify s": [],
    "doit verify 'a b": [],
}
# One process saves the time for the imports.
PROGRAM = """\
import json, sys
from nodebake.builder.commands.completion import complete
print(json.dumps({line: complete(line) for line in sys.argv[1:]}))
"""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    create_site(tmp_path, {"name": "fra1", "subnet": "192.168.10.0/24", "interface": "eno1", "controlPlanes": "1"})
    (tmp_path / "other.yaml").write_text((tmp_path / "fra1.yaml").read_text().replace("name: control", "name: main"))
    (tmp_path / "bin").symlink_to(Path(sys.executable).parent)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3] / "recipes"))
    monkeypatch.setenv("TERM", "xterm")
    return tmp_path


@pytest.mark.slow
def test_the_candidates_follow_the_command_and_the_cluster_file(site: Path) -> None:
    assert json.loads(subprocess.check_output([sys.executable, "-c", PROGRAM, *CANDIDATES])) == CANDIDATES
    assert not list(site.glob("*.secrets"))


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("shell", ["bash --norc", pytest.param("zsh -f", marks=pytest.mark.needs("zsh"))])
def test_tab_completes_an_argument_a_file_and_a_machine(site: Path, shell: str) -> None:
    name = shell.split()[0]
    setup = "bindkey -e; autoload compinit; compinit -u; " if name == "zsh" else ""
    controller, terminal = os.openpty()
    process = subprocess.Popen(["setsid", "--ctty", *shell.split()], stdin=terminal, stdout=terminal, stderr=terminal)
    os.close(terminal)

    def type_line(keys: str, expected: str) -> str:
        os.write(controller, f"{keys}\n".encode())
        screen = ""
        while not (match := re.search(expected, screen)):
            screen += os.read(controller, 4096).decode(errors="replace")
        return match[1]

    try:
        type_line(f"{setup}source <(bin/doit completion {name}); PS1=prompt$((1+1))", "(prompt2)")
        # Ctrl-A moves the cursor to the beginning, so that the shell prints the line instead of running it.
        line = type_line("bin/doit clu\tot\tnode:m\t\x01echo line$((1+1)) ", r"line2 (.*)\r\n")
    finally:
        process.kill()
        process.wait()
        os.close(controller)
    assert line == "bin/doit cluster=other.yaml node:main-1"
