import os
from pathlib import Path

from nodebake.agent.install import preload


def test_a_missing_binary_does_not_keep_later_ones_from_being_read(tmp_path: Path) -> None:
    """A worker has only some of the daemons. A pipe shows that the binary is read to its end."""
    os.mkfifo(tmp_path / "flanneld")
    thread = preload.start(tmp_path)
    assert (tmp_path / "flanneld").write_bytes(bytes(3 << 20)) == 3 << 20
    thread.join()
