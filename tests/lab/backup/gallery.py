"""An application that writes a file on one node, and then a row that names the file into PostgreSQL on another node.

At any instant, each row has its file, and only the last file can lack its row.
"""

import re
from pathlib import Path
from string import Template

from nodebake.builder.lab import host
from nodebake.protocol import paths
from tests.lab.applications import third_party
from tests.lab.harness import checks, rootfs
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT

NAMESPACE = "gallery"
NODES = {"rows": "control-2", "files": "control-3"}  # by StatefulSet, as in gallery.yaml
CLAIMS = {name: f"{NAMESPACE}/data-{name}-0" for name in NODES}
_RESTORED = "/run/restored"
# Arguments: the cluster's directory at the backup target, a claim's UID, the ID of a copy, and a directory for it.
_RESTORE = f"""
export RESTIC_REPOSITORY=$(echo "$1"/claims-*/"$2")
export RESTIC_PASSWORD=$(printf %s "$(cat {paths.ETCD_BACKUP_KEY})" "$2" | sha256sum | cut -c 1-64)
rm -rf "$4"
{paths.PROGRAMS}/restic restore --no-lock --no-cache "$3:/volume" --target "$4"
"""
# Recovers a duplicate of the database. Arguments: the database's volume, the image's files, and the image's PATH.
_LIST_ROWS = """
mount -t tmpfs duplicate "$2/mnt"
cp --archive "$1/postgresql" "$2/mnt"
rm -f "$2/mnt/postgresql/postmaster.pid"
echo "COPY pictures TO '/mnt/rows'" | chroot --userspec=26:26 "$2" env -i "$3" \\
    postgres --single -D /mnt/postgresql -c dynamic_shared_memory_type=mmap postgres >&2
cat "$2/mnt/rows"
"""


def write(folder: Path, version: str) -> str:
    """Write the manifest, and return its name. Another version replaces the pod that writes the files."""
    template = Template(Path(__file__).with_name("gallery.yaml").read_text())
    (folder / "gallery.yaml").write_text(template.safe_substitute(version=version))
    return "gallery.yaml"


def container(lab: Lab, name: str) -> str:
    """Return the ID of a StatefulSet's container."""
    return checks.get(lab, "-n", NAMESPACE, "pod", f"{name}-0")["status"]["containerStatuses"][0]["containerID"][-64:]


def check_running(lab: Lab) -> None:
    """Wait until the application adds rows, and assert that each row has its file."""

    def in_pod(name: str, *command: str) -> set[str]:
        return set(lab.kubectl("-n", NAMESPACE, "exec", f"{name}-0", "--", *command).stdout.split())

    def rows() -> set[str]:
        return in_pod("rows", "psql", "--host=localhost", "-Atc", "TABLE pictures")

    earlier = lab.wait(rows, BOOT, "the gallery has rows")
    later = lab.wait(lambda: rows() - earlier, BOOT, "the gallery adds rows")
    assert not (earlier | later) - lab.wait(lambda: in_pod("files", "ls", "/data"), BOOT, "the gallery has files")


def check_copies(lab: Lab, output: str, target: str) -> int:
    """Assert that the copies in the output of a backup are from one instant, and return their number of rows."""
    copies = dict(re.findall(r"(?m)^(\S+): copy (\w+) of", output))
    claims = checks.items(lab, "-n", NAMESPACE, "pvc")
    uids = {f"{NAMESPACE}/{claim['metadata']['name']}": claim["metadata"]["uid"] for claim in claims}
    machine = lab.machine("control-1")
    for name, claim in CLAIMS.items():
        repositories = f"{target}/{lab.cluster.name}"
        machine.run("bash", "-ec", _RESTORE, "bash", repositories, uids[claim], copies[claim], f"{_RESTORED}/{name}")
    restored = Path(f"/proc/{machine.pid}/root{_RESTORED}")
    return check_instant(restored / "rows", restored / "files")


def check_instant(rows_volume: Path, files_volume: Path) -> int:
    """Assert that the data of both volumes is from one instant, and return the number of rows."""
    image = rootfs.obtain(third_party.POSTGRESQL_15)
    command = ["unshare", "--mount", "sh", "-ec", _LIST_ROWS, "sh", rows_volume, image, third_party.POSTGRESQL_15_PATH]
    rows = set(map(int, host.run(command).stdout.split()))
    files = {int(file.name) for file in files_volume.iterdir()}
    assert not rows - files, f"{len(rows - files)} rows name missing files"
    assert files - rows <= {max(files)}, f"{len(files - rows)} files have no row"
    return len(rows)
