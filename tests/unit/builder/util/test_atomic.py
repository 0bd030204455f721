"""A file has either its old content or all of its new content."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError

OLD = b"old " * 10
NEW = b"new"


@pytest.fixture
def target(tmp_path: Path) -> Path:
    """A file in a folder of its own."""
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "file").write_bytes(OLD)
    return tmp_path / "out" / "file"


def replace(target: Path) -> None:
    """Replace the content of the target by NEW, and check the result."""
    with atomic.atomic_write(target) as out:
        out.write(NEW)
        out.flush()
        assert target.read_bytes() == OLD
    assert target.read_bytes() == NEW
    assert target.stat().st_mode & 0o777 == 0o600
    assert [path.name for path in target.parent.iterdir()] == [target.name]


def test_a_file_with_another_hard_link_is_not_changed(target: Path, tmp_path: Path) -> None:
    os.link(target, tmp_path / "copy")
    replace(target)
    assert (tmp_path / "copy").read_bytes() == OLD


def test_the_target_of_a_symbolic_link_is_not_changed(target: Path, tmp_path: Path) -> None:
    target.rename(tmp_path / "elsewhere")
    target.symlink_to(tmp_path / "elsewhere")
    replace(target)
    assert (tmp_path / "elsewhere").read_bytes() == OLD and not target.is_symlink()


def test_an_error_keeps_the_old_file(target: Path) -> None:
    with pytest.raises(KeyboardInterrupt), atomic.atomic_write(target) as out:
        out.write(NEW)
        raise KeyboardInterrupt
    assert list(target.parent.iterdir()) == [target]
    assert target.read_bytes() == OLD


def test_a_killed_process_leaves_no_half_changed_file(target: Path) -> None:
    program = """
import os, signal, sys
from pathlib import Path
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
with atomic.atomic_write(Path(sys.argv[1])) as out:
    out.write(b"new")
    out.flush()
    os.kill(os.getpid(), signal.SIGKILL)
"""
    done = subprocess.run([sys.executable, "-c", program, target])
    assert done.returncode == -signal.SIGKILL
    assert target.read_bytes() == OLD
    [left] = set(target.parent.iterdir()) - {target}
    assert left.name.startswith(".file.") and left.read_bytes() == NEW


def test_a_full_disk_is_an_error_and_keeps_the_old_file(tmp_path: Path) -> None:
    """On a small disk of its own, which a namespace of its own lets one mount without root."""
    script = """
import sys
from pathlib import Path
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.errors import BakeError
target = Path(sys.argv[1]) / "f"
atomic.write(target, b"before")
try:
    atomic.write(target, bytes(1 << 20))
except BakeError as error:
    print(error, [path.name for path in target.parent.iterdir()], target.read_bytes())
"""
    mounted = 'mount -t tmpfs -o size=256k tmpfs "$1" && exec "$2" -c "$3" "$1"'
    namespace = ["unshare", "--map-root-user", "--mount", "sh", "-c", mounted]
    command = [*namespace, "sh", str(tmp_path), sys.executable, script]
    done = subprocess.run(command, capture_output=True, text=True)
    if "unshare:" in done.stderr:
        pytest.skip(f"this build host does not let a process have a namespace of its own: {done.stderr}")
    error = f"{tmp_path}: cannot write here: the disk is full\n  -> free some disk space, then run doit again"
    assert done.stdout == f"{error} ['f'] b'before'\n", done.stderr


def test_a_folder_without_write_permission_is_an_error(tmp_path: Path) -> None:
    if os.geteuid() == 0:
        command = ["chattr", "+i", str(tmp_path)]  # nobody may write there, not even root
        if subprocess.run(command, capture_output=True).returncode != 0:
            pytest.skip("this file system cannot keep root from writing")
    else:
        tmp_path.chmod(0o500)
    try:
        with pytest.raises(BakeError, match="cannot write here"):
            atomic.write(tmp_path / "sub" / "f", b"")
    finally:
        if os.geteuid() == 0:
            subprocess.run(["chattr", "-i", tmp_path], check=True)
        tmp_path.chmod(0o700)
