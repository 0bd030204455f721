"""The site key: a generated age identity that opens one cluster's secret store.

It is kept in the user's data directory (XDG Base Directory Specification 0.8), so that nothing that happens to the
site's directory can delete it. Its name ends with the cluster's ID, so every clone of the site finds the same file.
"""

import os
import pwd
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pyrage

from nodebake.builder.util import atomic, samples, sudo
from nodebake.builder.util.errors import BakeError, os_errors
from nodebake.builder.util.locks import locked

_ID_DIGITS = 16
_CI_VARIABLES = ("CI", "TF_BUILD")  # Azure Pipelines sets only the second
_TEMPORARY_FILE_SYSTEMS = ("overlay", "fuse.fuse-overlayfs", "tmpfs")
_OWN_KEY = "add key=FILE with a key from age-keygen that you have saved"


@dataclass(frozen=True)
class SiteKey:
    """Finds and generates the key of one cluster.

    Attributes:
        name: The cluster's name.
        cluster_file: The file that describes the cluster.
        cluster_id: Returns the ID from the site's files, or None before the first build has written it.
    """

    name: str
    cluster_file: Path
    cluster_id: Callable[[], str | None]

    @property
    def site(self) -> Path:
        """The directory of the cluster file."""
        return self.cluster_file.parent

    def path(self, cluster_id: str | None = None) -> Path:
        """Return the key's file, which need not exist."""
        return directory() / f"{self.name}-{(cluster_id or self.cluster_id() or 'ID')[:_ID_DIGITS]}.key"

    def find(self) -> list[Path]:
        """Return the files that may have the key. Without an ID, those are the keys of all clusters of this name."""
        cluster_id = self.cluster_id()
        remedy = "correct the owner or the permissions of the directory"
        with os_errors("cannot look for the site key", remedy=remedy), suppress(FileNotFoundError, NotADirectoryError):
            files = sorted(file for file in directory().iterdir() if file.suffix == ".key")
            if cluster_id:
                return [file for file in files if file.stem.endswith(f"-{cluster_id[:_ID_DIGITS]}")]
            return [file for file in files if file.stem.rpartition("-")[0] == self.name]
        return []

    def missing(self) -> BakeError:
        """Return the error for an encrypted store that no available key opens."""
        remedy = "copy the key that you saved after the first build to this path, with mode 600. Or add key=FILE"
        if sudo.caller():
            remedy += "\n  -> If you have set XDG_DATA_HOME, run sudo --preserve-env=XDG_DATA_HOME"
        return BakeError("cannot decrypt the secret store: its key is missing", where=self.path(), remedy=remedy)

    def obtain(self, cluster_id: str) -> Path:
        """Return the key's file. Generate the key if the file does not exist.

        Raises:
            BakeError: The key cannot be written, or would be lost.
        """
        path = self.path(cluster_id)
        remedy = f"set XDG_DATA_HOME to a private directory that you keep, or {_OWN_KEY}"
        with os_errors("cannot write the site key", where=path, remedy=remedy):
            if not path.exists() and not samples.is_unmodified(self.cluster_file):
                self._check_lasting(path.parent)
            sudo.create_directory(path.parent, sudo.caller())
            with locked(path.parent):  # two clones may build at once
                if not path.exists():
                    self._generate(path)
        return path

    def _generate(self, path: Path) -> None:
        identity = pyrage.x25519.Identity.generate()
        text = f"# The site key of the cluster {self.name}\n# public key: {identity.to_public()}\n{identity}\n"
        with atomic.atomic_write(path, mode=0o600) as out:
            sudo.give(out.fileno(), sudo.caller())
            out.write(text.encode())

    def _check_lasting(self, folder: Path) -> None:
        """Raise BakeError if a key in this directory would probably be lost while the cluster is still in use."""
        existing = next(path for path in (folder, *folder.parents) if path.exists())
        device = existing.stat().st_dev
        if folder.resolve().is_relative_to(self.site.resolve()):
            reason = "it would be inside the site directory"
            remedy = "set XDG_DATA_HOME to a path outside the site directory"
        elif device != self.site.stat().st_dev and _is_temporary(device):
            reason = "it would be lost with this container or temporary file system"
            remedy = f"mount a directory that you keep at {folder.parent}, or set XDG_DATA_HOME to one"
        elif in_ci_job() and not _data_home():
            reason = "it would be lost with this CI job"
            remedy = "build once on your own computer and commit, or set XDG_DATA_HOME to a directory that you keep"
        else:
            return
        raise BakeError(f"cannot generate the site key: {reason}", where=folder, remedy=f"{remedy}. Or {_OWN_KEY}")


def in_ci_job() -> bool:
    return any(os.environ.get(name, "") not in ("", "0", "false") for name in _CI_VARIABLES)


def directory() -> Path:
    """Return the directory with the user's site keys. Under sudo, the user is the one who called sudo."""
    home = os.path.expanduser("~")  # noqa: PTH111 - never raises
    if user := sudo.caller():
        with suppress(KeyError):  # a user without an account
            home = pwd.getpwuid(user).pw_dir
    return (_data_home() or Path(home, ".local/share").absolute()) / "nodebake/keys"


def _data_home() -> Path | None:
    path = Path(os.environ.get("XDG_DATA_HOME", ""))
    return path if path.is_absolute() else None


def _is_temporary(device: int) -> bool:
    """Return whether a device is a container's own file system, or is in memory. See proc_pid_mountinfo(5)."""
    number = f"{os.major(device)}:{os.minor(device)}"
    mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    types = {line.partition(" - ")[2].split()[0] for line in mounts if line.split()[2] == number}
    return not types.isdisjoint(_TEMPORARY_FILE_SYSTEMS)
