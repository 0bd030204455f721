"""The system calls work with every build of Python."""

import os
import select
import signal
import subprocess

import pytest

from nodebake.protocol import linux


def test_a_memory_file_is_on_no_disk_and_is_not_inherited():
    with linux.memory_file(b"secret") as file:
        assert file.read() == b"secret"
        assert os.fstat(file.fileno()).st_nlink == 0
        assert not os.get_inheritable(file.fileno())


def test_a_process_gets_signals_until_it_has_ended():
    with subprocess.Popen(["sleep", "60"]) as child, linux.open_process(child.pid) as process:
        assert select.select([process], [], [], 0)[0] == []
        linux.send_signal(process, signal.SIGTERM)
        assert select.select([process], [], [], 30)[0] == [process]
        assert child.wait() == -signal.SIGTERM
        with pytest.raises(ProcessLookupError):
            linux.send_signal(process, signal.SIGKILL)


def test_a_range_is_copied_between_offsets_above_4_gib(tmp_path):
    with (tmp_path / "source").open("w+b") as source, (tmp_path / "out").open("w+b") as out:
        os.pwrite(source.fileno(), b"abcdef", 5 << 30)
        assert linux.copy_file_range(source.fileno(), out.fileno(), 3, (5 << 30) + 1, 6 << 30) == 3
        assert os.pread(out.fileno(), 100, 6 << 30) == b"bcd"
