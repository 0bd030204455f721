"""Write squashfs images: compressed, read-only file systems that the kernel mounts.

mksquashfs comes from a Debian package that is unpacked for the build, because its output differs between versions. The
same files always give the same image, whatever the time, the folder and the number of processors.
"""

import os
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from nodebake.builder.formats import targz
from nodebake.builder.model.files import File
from nodebake.builder.util.atomic import atomic_write
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Advance

PACKAGE = "squashfs-tools"
# Measured with a control plane's payload (812 MB) on two cores. Level 3: 275 MB in 3.4 s. Level 1: 293 MB in 2.0 s.
# Level 6: 266 MB in 7.0 s. kube-apiserver starts equally fast from all of them. Blocks of 1 MiB would save 3%, but the
# kernel would unpack a whole block for each page that it reads again.
_COMPRESSION = ("-comp", "zstd", "-Xcompression-level", "3", "-b", "256K")
_MEMORY = "64M"  # more makes it no faster; by default it takes a quarter of the build host's memory
OPTIONS = ("-mem", _MEMORY, *_COMPRESSION)
# The options of write() that decide the bytes of an image
FORMAT = ("-no-xattrs", "-root-mode", "0755", "-root-uid", "0", "-root-gid", "0", *_COMPRESSION)


def write(files: Iterable[File], target: Path, tools: Path, *, mtime: int, advance: Advance = lambda _: None) -> None:
    """Write an image with these files, whose paths begin at its root.

    Args:
        files: The content of the image.
        target: The file to write.
        tools: Folder with the unpacked PACKAGE and its dependencies.
        mtime: Time of the image and of all files in it, in seconds since 1970.
        advance: Called with the number of bytes read so far.

    Raises:
        BakeError: A file cannot be packed (see targz.chunks()), or mksquashfs fails.
    """
    loader = next(tools.glob("usr/lib/*/ld-linux-*.so.*"))
    with atomic_write(target, mode=0o644) as out:
        command: list[str | Path] = [
            loader,
            "--library-path",
            loader.parent,
            tools / "usr/bin/mksquashfs",
            "-",
            f"/dev/fd/{out.fileno()}",
            "-tar",
            "-noappend",
            "-mem",
            _MEMORY,
            "-no-progress",
            "-quiet",
            *FORMAT,
            "-mkfs-time",
            str(mtime),
            "-root-time",
            str(mtime),
        ]
        environment = {"LC_ALL": "C.UTF-8", "TZ": "UTC", "PATH": os.defpath}
        with subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            pass_fds=[out.fileno()],
            env=environment,
        ) as process:
            assert process.stdin is not None and process.stderr is not None  # noqa: S101 - requested above
            sent = 0
            try:
                for chunk in targz.chunks(files, mtime=mtime, with_folders=True):
                    sent += process.stdin.write(chunk)
                    advance(sent)
            except BrokenPipeError:  # mksquashfs says why
                sent = 0
            except BaseException:
                process.kill()
                raise
            finally:
                with suppress(BrokenPipeError):  # it would replace the first error
                    process.stdin.close()
            errors = process.stderr.read().decode(errors="replace").strip()
        if process.returncode or not sent:
            raise BakeError(
                f"cannot write this image: mksquashfs failed: {errors[-500:]}",
                where=target,
                remedy="make sure that the disk has free space, then run doit again",
            )
