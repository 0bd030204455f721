"""Select the stored data among the files of scenario.run(), and write the archives of a sample."""

import tarfile
from collections.abc import Iterable
from fnmatch import fnmatch
from pathlib import Path

from tests.frozen.samples import CLUSTER, PARTS, archive

# Whole directories are kept, so that a new record gets into the next sample, where it needs a test.
_ON_MACHINES = (
    "etc/nodebake/*",
    "etc/etcd/roster.json",
    "etc/etcd/pki/backup.key",
    "etc/kubernetes/encryption.yaml",
    "run/nodebake-controller/*.json",
    "run/nodebake-update/*.json",
    "run/nodebake-volumes/*.json",
    "srv/*",
    "var/lib/*",
)
_KEPT = {
    "site": (
        f"plain/{CLUSTER}.*",
        "plain/objects.yaml",
        "plain/values.yaml",
        "plain/web/*",
        "encrypted/*",
        "identity",
        "*-receipt.json",
    ),
    "control-1": _ON_MACHINES,
    "worker-1": _ON_MACHINES,
    "cluster": (
        "*/configmaps/nodebake-*",
        "*/secrets/nodebake-*",
        "*/secrets/sh.helm.*",
        "*persistentvolume*",
        "*/nodes/*",
    ),
    "target": ("*",),
}
_LEFT_OUT = (
    # programs, and links to them
    "var/lib/nodebake/first-boot",
    "var/lib/nodebake-generations/*/tree*",
    # copies of what the sample has elsewhere
    "encrypted/*/.secrets.tar.age",
    "var/lib/nodebake-backups/*.age",
    "var/lib/nodebake-generations/*/files*",
    # input of other programs
    "etc/nodebake/*.cdx.json",
    "etc/nodebake/*.crt",
    "etc/nodebake/*.pem",
    "etc/nodebake/api.env",
    "etc/nodebake/chrony*",
    "etc/nodebake/cluster-addresses",
    "etc/nodebake/haproxy*",
)


def write(version: str, folder: Path) -> None:
    """Write an archive for each part in a folder."""
    for part in PARTS:
        names = sorted(str(path.relative_to(folder / part)) for path in (folder / part).rglob("*"))
        file = archive(version, part)
        file.parent.mkdir(exist_ok=True)
        with tarfile.open(file, "w:gz") as tar:
            for name in names:
                if _matches(name, _KEPT[part]) and not _matches(name, _LEFT_OUT):
                    tar.add(folder / part / name, name, recursive=False, filter=_without_owner)
        print(f"{file}: {file.stat().st_size / 1000:.0f} kB")


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member
