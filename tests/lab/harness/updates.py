"""Helpers for tests of `nodebake update` and `nodebake apply`."""

import json
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from nodebake.builder.formats.update_directory import files_of
from nodebake.builder.lab import host
from nodebake.builder.lab.host import wait
from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import enabled_units
from nodebake.protocol.machine.restarts import HOST_UNITS
from nodebake.protocol.updates.update_round import BLOBS
from tests.conftest import Project
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.scenario import BOOT
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import last_bundle

WHOLE = 5 * BOOT  # timeout in seconds for an update of all machines
BUNDLE = "/root/bundle.tar"  # where carry() puts a bundle


def build(lab: Lab, project: Project, *lines: str, isos: Sequence[str] = ()) -> Path:
    """Merge keys into the cluster file, and run `doit update`. Return the bundle, which the next build moves away.

    Args:
        isos: Machines that get a new ISO and tarball, even if the update does not require that.
    """
    file = lab.cluster.file
    edit(file, *lines)
    project.doit(f"cluster={file}", *(f"node:{name}" for name in isos), "update")
    return last_bundle(lab.build)


def on_workstation(lab: Lab, script: str, exit_code: int = 0, timeout_s: float = WHOLE) -> str:
    """Run a script with kubectl and its plug-in, and assert its exit code. Print and return all of its output."""
    result = lab.namespaces.run(lab.workstation(f"exec 2>&1; {script}"), check=False, timeout=timeout_s)
    print(script, result.stdout, sep="\n", flush=True)
    assert result.returncode == exit_code, f"{script}: exit code {result.returncode}\n{result.stdout}"
    return result.stdout


def change_payloads(project: Project, name: str = "later") -> Path:
    """Add a file to all payloads of the next build, and return it. No unit names the file, so all units restart."""
    file = project.root / "overlays/common/etc/lab-build"
    file.write_text(f"{name}\n")
    return file


def invocations(lab: Lab) -> dict[tuple[str, str], str]:
    """Return (machine, service) -> ID of its current run, for the daemons of the artifact and of systemd."""
    ids = {}
    for machine in lab.machines.values():
        units = {*enabled_units(machine.read(paths.INSTALLED_FILES)), *HOST_UNITS}
        output = machine.run("systemctl", "show", "--property=Id,SubState,InvocationID", *sorted(units)).stdout
        for block in output.strip().split("\n\n"):
            properties = dict(line.split("=", 1) for line in block.splitlines())
            if properties["Id"].endswith(".service") and properties["SubState"] == "running":
                ids[machine.name, properties["Id"].removesuffix(".service")] = properties["InvocationID"]
    return ids


def restarted_since(lab: Lab, earlier: Mapping[tuple[str, str], str]) -> set[tuple[str, str]]:
    """Return (machine, service) for each daemon of invocations() that has been stopped or restarted since."""
    current = invocations(lab)
    return {daemon for daemon, invocation in earlier.items() if current.get(daemon) != invocation}


def carry(machine: Machine, file: Path) -> str:
    """Copy a file to a container, and return its path there. A bundle and its blobs replace the earlier ones."""
    home = Path(f"/proc/{machine.pid}/root/root")
    if "-update-" not in file.name:
        shutil.copyfile(file, home / file.name)
        return f"/root/{file.name}"
    shutil.rmtree(home / BLOBS, ignore_errors=True)  # to save space
    (home / BLOBS).mkdir()
    for blob in files_of(file):
        shutil.copyfile(blob, home / BLOBS / blob.name)
    shutil.copyfile(file, home / Path(BUNDLE).name)
    return BUNDLE


def insert(machine: Machine, bundle: Path, iso: Path) -> str:
    """Write an ISO with a bundle's directory, and mount it on a machine. Return the bundle's path there."""
    host.run(["bsdtar", "-cf", iso, "--format=iso9660", "--options=volume-id=UPDATES", "-C", bundle.parent, "."])
    machine.insert(iso)
    mount = "mkdir -p /run/updates && mount -t iso9660 -o ro /dev/disk/by-label/UPDATES /run/updates"
    machine.wait(lambda: machine.run(mount), BOOT, "the ISO is mounted")
    return f"/run/updates/{bundle.name}"


def copy_tarball(machine: Machine, tarball: Path, folder: str = "/root/later") -> str:
    """Copy a tarball as node.tar to a folder of a container, and return that folder."""
    machine.run("mkdir", "-p", folder)
    shutil.copyfile(tarball, f"/proc/{machine.pid}/root{folder}/node.tar")
    return folder


def damaged_copy(tarball: Path, folder: Path) -> Path:
    damaged = folder / "damaged.tar"
    shutil.copyfile(tarball, damaged)
    middle = damaged.stat().st_size // 2
    with damaged.open("r+b") as file:
        file.seek(middle)
        byte = file.read(1)[0]
        file.seek(middle)
        file.write(bytes([byte ^ 1]))
    return damaged


def progress(machine: Machine) -> dict[str, Any]:
    return dict(json.loads(machine.run("nodebake update --json").stdout))


def wait_message(machine: Machine, beginning: str) -> dict[str, Any]:
    """Wait until the message of an update begins with a text. Return the progress."""

    def matching() -> dict[str, Any]:
        current = progress(machine)
        return current if current.get("message", "").startswith(beginning) else {}

    return wait(matching, WHOLE, f"the update says: {beginning}", 2)


def releases(lab: Lab) -> dict[str, str]:
    """Return the name of the payload of each machine that is on."""
    machines = [machine for machine in lab.machines.values() if machine.is_on]
    return {machine.name: json.loads(machine.read(paths.NODE_JSON))["release"] for machine in machines}


def agent_version(machine: Machine) -> str:
    return machine.run("nodebake --version").stdout.split()[1].removesuffix(",")


def built_releases(lab: Lab) -> dict[str, str]:
    records = {node.name: lab.build / f"payloads/{node.role}-{node.arch}.json" for node in lab.cluster.nodes}
    return {name: json.loads(record.read_text())["release"] for name, record in records.items()}


def assert_refused(machine: Machine, words: str, reason: str) -> None:
    done = machine.run(f"nodebake update {words}", check=False, timeout=BOOT)
    assert done.returncode == 1 and reason in done.stderr and done.stderr.count("\n") == 1, done.stdout + done.stderr
