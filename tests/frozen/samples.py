"""Unpack the frozen samples, and find the files in them that nothing has read."""

import os
import stat
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodebake.agent.host.system import System
from nodebake.builder.site import history_file
from nodebake.protocol.updates.generation import Generation

FOLDER = Path(__file__).parent
CLUSTER = "frozen"
PARTS = ("site", "control-1", "worker-1", "cluster", "target")
_CLAIMS = "srv/volumes/claims"


def archive(version: str, part: str) -> Path:
    """Return the file of one part. An archive keeps the modes, links and empty directories that Git would lose."""
    return FOLDER / version / f"{part}.tar.gz"


@dataclass(frozen=True)
class Sample:
    """The data that one release has stored. Its parts are unpacked below `folder`."""

    version: str
    folder: Path

    def unpack(self, part: str) -> Path:
        """Return the directory of a part. The first call unpacks it."""
        target = self.folder / part
        if not target.exists():
            target.mkdir(mode=0o700)
            options = ["--no-same-owner", "--same-permissions", f"--directory={target}"]
            subprocess.run(["tar", "-xzf", archive(self.version, part), *options], check=True)
        return target

    def is_at_least(self, version: str) -> bool:
        return list(map(int, self.version.split("."))) >= list(map(int, version.split(".")))

    def volume(self, claim: str) -> str:
        """Return the directory of the claim NAMESPACE/CLAIM on the worker. It is missing while the volume is held."""
        pattern = f"pvc-*_{claim.replace('/', '_')}"
        [name] = {path.name for path in (self.unpack("worker-1") / _CLAIMS).rglob(pattern)}
        return f"/{_CLAIMS}/{name}"

    def machine(self, name: str) -> System:
        return System(self.unpack(name))

    @contextmanager
    def read_whole(self, part: str) -> Iterator[Path]:
        """Yield the directory of a part, and fail if the block leaves one of its files unread.

        The access time also shows what other programs have read. A descriptor still shows it if the file is replaced.
        """
        target = self.unpack(part)
        with ExitStack() as stack:
            descriptors = {}
            for file in sorted(target.rglob("*")):
                status = file.lstat()
                if status.st_size and not stat.S_ISDIR(status.st_mode):
                    os.utime(file, ns=(0, status.st_mtime_ns), follow_symlinks=False)
                    descriptor = os.open(file, os.O_PATH | os.O_NOFOLLOW)
                    stack.callback(os.close, descriptor)
                    descriptors[str(file.relative_to(target))] = descriptor
            yield target
            unread = [name for name, descriptor in descriptors.items() if not os.fstat(descriptor).st_atime]
        if self.records_reads:
            assert not unread, f"nothing has read these files of {part}: {', '.join(unread)}"

    @property
    def records_reads(self) -> bool:
        """False on a file system without access times, where read_whole() cannot fail."""
        return not os.statvfs(self.folder).f_flag & os.ST_NOATIME

    @property
    def generations(self) -> list[Generation]:
        """The installed generation and the update, from the site's history. The other parts have to agree with it."""
        signed = history_file.read(self.unpack("site") / f"plain/{CLUSTER}.history")
        assert signed
        return [record.generation for record in signed.history.records]
