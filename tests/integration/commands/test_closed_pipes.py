"""A closed pipe ends doit only if that pipe is its output, and then without a traceback."""

import os
import subprocess
import sys

import pytest

from tests.conftest import ROOT

# Git ends without reading its input if the site is no repository.
WITH_ANOTHER_PIPE = """
import subprocess
from nodebake.builder.commands import cli

cli.main(["help"])
subprocess.run(["true"], input=bytes(1_000_000))
"""


@pytest.mark.parametrize("words", ["help", "--version", "completion bash"])
def test_a_command_ends_quietly_if_nobody_reads_its_output(words):
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as output:
        command = [sys.executable, "-m", "doit", *words.split()]
        done = subprocess.run(command, cwd=ROOT, stdout=output, stderr=subprocess.PIPE, text=True)
    assert done.returncode == 3
    assert "Traceback" not in done.stderr and "BrokenPipe" not in done.stderr


def test_a_program_that_ignores_its_input_does_not_end_the_command():
    assert subprocess.run([sys.executable, "-c", WITH_ANOTHER_PIPE], cwd=ROOT, capture_output=True).returncode == 0
