"""Run programs of unpacked Debian packages. The build host needs none of them, and their versions are locked."""

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from nodebake.builder.util.errors import BakeError


@dataclass(frozen=True, slots=True)
class Tools:
    """Programs from packages.unpacked().

    Attributes:
        folder: Has the packages and their dependencies, for the build host's architecture.
        mtime: The time that the programs write into their output, in seconds since 1970.
    """

    folder: Path
    mtime: int

    def run(self, program: str, *arguments: str | Path, stdin: str = "", **variables: str) -> None:
        """Run a program, such as "usr/sbin/depmod", with this standard input and additional environment variables.

        Raises:
            BakeError: The program fails.
        """
        result = self.call(program, *arguments, stdin=stdin, **variables)
        if result.returncode:
            raise BakeError(
                f"cannot run {Path(program).name}: {(result.stdout + result.stderr).strip()[-500:]}",
                remedy="make sure that the disk has free space, then run doit again",
            )

    def call(
        self, program: str, *arguments: str | Path, stdin: str = "", **variables: str
    ) -> subprocess.CompletedProcess[str]:
        """Run a program like run(), and return its exit status and output, also if it fails."""
        loader = next(self.folder.glob("usr/lib/*/ld-linux-*.so.*"))
        libraries = loader.parent
        environment = {
            "GCONV_PATH": str(libraries / "gconv"),
            "LC_ALL": "C.UTF-8",
            "PATH": os.defpath,
            "SOURCE_DATE_EPOCH": str(self.mtime),
            "TZ": "UTC",
            **variables,
        }
        search_path = f"{libraries}:{libraries}/systemd:{self.folder}/usr/libexec/sudo"
        return subprocess.run(
            [loader, "--library-path", search_path, self.folder / program, *arguments],
            input=stdin,
            capture_output=True,
            text=True,
            env=environment,
            umask=0o022,
        )
