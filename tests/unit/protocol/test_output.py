"""A closed pipe on standard output is no fault, but any other closed pipe is."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import sys
from nodebake.builder.commands import cli

def build(words):
    print("summary", flush=True)
    raise BrokenPipeError

cli._execute = build
sys.exit(cli.main([]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_read", [False, True])
def test_a_build_ends_quietly_only_if_its_reader_has_gone(is_read):
    reader, writer = os.pipe()
    with os.fdopen(reader) as source, os.fdopen(writer, "w") as sink:
        if not is_read:
            source.close()
        result = subprocess.run([sys.executable, "-c", PROGRAM], stdout=sink, stderr=subprocess.PIPE, text=True)
    assert (result.returncode, "BrokenPipeError" in result.stderr) == (3, is_read)
