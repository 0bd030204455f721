"""`doit lab`: boot a built cluster on this host, and keep it until `doit lab:down`.

A lab ends with the process that creates it. `doit lab` therefore starts a background process that holds the lab.
"""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import yaml

from nodebake.builder.clusterfile import image_paths, validation
from nodebake.builder.lab import control, host, host_routes, progress, relay, runs
from nodebake.builder.lab.container import Container, mount_image
from nodebake.builder.lab.drill import Drill
from nodebake.builder.lab.host import LabError, wait
from nodebake.builder.lab.machines import Machines
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.sources.records import read_fetched
from nodebake.builder.util.atomic import write
from nodebake.builder.util.errors import BakeError, os_errors, printable
from nodebake.protocol.tables import table

COMMANDS = Path(__file__).parent / "commands"
MINUTES = 15  # until all nodes are Ready at the latest


def check(cluster: Cluster, images: Path | None) -> None:
    """Check that this host can boot the cluster.

    Args:
        cluster: The cluster to boot.
        images: A folder with more image archives to load, or None.

    Raises:
        LabError: The host lacks a requirement or uses the cluster's networks, a machine is not amd64, or the folder has
            no image archives.
    """
    if (error := host.missing_requirement()) is not None:
        raise error
    if unsupported := [f"{node.name} ({node.arch})" for node in cluster.nodes if node.arch != "amd64"]:
        raise LabError(
            f"cannot boot the cluster: the lab supports only amd64, not {', '.join(unsupported)}",
            where=cluster.file,
            remedy="specify another cluster file with cluster=FILE",
        )
    host_routes.check(cluster)
    if images is not None:
        archives(images)


def archives(folder: Path) -> list[Path]:
    """Return the image archives in a folder.

    Raises:
        LabError: The folder does not exist, or has no image archives.
    """
    if not folder.is_dir():
        raise LabError(
            "cannot load images: this directory does not exist",
            where=folder,
            remedy="specify a directory with image archives: images=DIR",
        )
    with os_errors("cannot load images", remedy="make the file readable"):
        paths, others = image_paths.content_of(folder)
    if not paths:
        raise LabError(
            "cannot load images: this directory has no image archives",
            where=folder,
            remedy="create them with docker save, or remove images=",
        )
    for path in others:
        print(printable(f"not an image archive, and left out: {path}"), file=sys.stderr)
    return paths


def up(build: Path, cluster: Cluster, system: Path, images: Path | None) -> None:
    """Boot the cluster, wait until its nodes are Ready, and print how to use it.

    Args:
        build: The folder of the built cluster, build/<cluster>.
        cluster: The cluster to boot.
        system: The operating system image of the machines.
        images: A folder with more image archives to load, or None.

    Raises:
        LabError: The cluster does not boot, or the images cannot be loaded.
    """
    check(cluster, images)
    folder = build / "lab"
    if _pid_of_lab(folder) is not None:
        raise LabError(
            "cannot boot the cluster: its lab is already running",
            where=folder,
            remedy="use this lab, or stop it with doit lab:down",
        )
    folder.mkdir(parents=True, exist_ok=True)
    _remove_state_files(folder)  # of a lab that was killed
    paths = (build, cluster.file, system)
    command = [sys.executable, "-m", "nodebake.builder.lab.background", *(str(path.absolute()) for path in paths)]
    with (folder / "log").open("wb") as log_file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log_file, stderr=log_file, start_new_session=True
        )
    try:
        _show_log(folder, process, [node.name for node in cluster.nodes])
    except KeyboardInterrupt:
        process.terminate()
        process.wait()
        print("The lab has stopped.")
        raise
    lab = os.path.relpath(folder)
    if images is not None and subprocess.run([f"{lab}/load", *archives(images)]).returncode != 0:
        raise LabError(
            f"cannot load the images: {lab}/load failed. The cluster is running",
            remedy=f"correct the archives, then run {lab}/load ARCHIVE ...",
        )
    kubectl = [f"{lab}/kubectl", f"--kubeconfig={lab}/kubeconfig", "get", "nodes"]
    print(f"\n{' '.join(kubectl)}\n{host.run(kubectl, timeout=30).stdout}")
    print(f"To use kubectl and kubectl nodebake in your shell: . {lab}/activate\n")
    print("Commands for this lab, as root on this host:")
    commands = {
        f"{lab}/shell {cluster.nodes[0].name} [COMMAND ...]": "open a shell on a machine, or run a command there",
        f"{lab}/run COMMAND ...": "run a host command on the machines' isolated network",
        f"{lab}/load ARCHIVE ...": "load image archives on all nodes",
        "doit lab:lose MACHINE, doit lab:start": "delete a machine's disk, and install the machine again",
        "doit lab:down": "stop the lab and remove its machines' disks",
    }
    print(table(commands.items(), indent=2))
    if cluster.network_policy:
        print("The lab's containers do not enforce NetworkPolicies. Real machines do.")


def _show_log(folder: Path, process: subprocess.Popen[bytes], machines: Sequence[str]) -> None:
    """Print the lab's log until the lab is ready. Raise LabError if its process ends."""
    with (folder / "log").open(errors="replace") as log_file, progress.Display(machines) as display:
        rest = ""
        while True:
            has_ended = process.poll() is not None
            is_ready = (folder / "ready").exists()
            *lines, rest = (rest + log_file.read()).split("\n")
            for line in lines:
                display.show(line)
            if has_ended:
                raise LabError(
                    "cannot boot the cluster: the lab has stopped",
                    where=folder / "log",
                    remedy="read the reason above, or in this log",
                )
            if is_ready:
                return
            time.sleep(0.3)


def down(build: Path) -> None:
    """Stop the lab, or remove what a killed lab has left."""
    folder = build / "lab"
    pid = _pid_of_lab(folder)
    if pid is None:
        _remove_state_files(folder)  # of a lab that was killed
        if os.geteuid() == 0 and (disks := build.parent / "lab/runs").is_dir():
            runs.remove_killed(disks)
        print("This cluster has no running lab.")
        return
    try:
        os.kill(pid, signal.SIGTERM)
    except PermissionError:
        raise LabError("cannot stop the lab: it belongs to root", remedy="run this command with sudo") from None
    # The process removes its pid file before it ends.
    wait(lambda: not _is_lab(pid, folder), 120, "the lab has stopped")
    print("The lab has stopped.")


def change(build: Path, action: str, names: Sequence[str]) -> None:
    """Let the running lab do one of Drill.actions, and print the result."""
    folder = build / "lab"
    if _pid_of_lab(folder) is None:
        raise LabError("cannot change the lab: it is not running", remedy="start it with doit lab")
    if not (folder / "ready").exists():
        raise LabError("cannot change the lab: it is still starting", remedy="wait until doit lab has finished")
    lab_pid = int((folder / "processes").read_text().split()[1])
    print(control.request(lab_pid, action, names))


def _pid_of_lab(folder: Path) -> int | None:
    """Return the PID of the lab's process; None if the lab is not running."""
    try:
        pid = int((folder / "pid").read_text())
    except OSError, ValueError:
        return None
    return pid if _is_lab(pid, folder) else None


def _is_lab(pid: int, folder: Path) -> bool:
    """Return whether this is the process of the lab. Another process may have the same PID later."""
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return False
    return b"nodebake.builder.lab.background" in command and os.fsencode(folder.parent.absolute()) in command


def _remove_state_files(folder: Path) -> None:
    for name in ("ready", "pid", "kubeconfig", "processes", relay.ADDRESSES):
        (folder / name).unlink(missing_ok=True)
    for link in folder.glob("*.console"):
        link.unlink()


# ---- the lab's process


def run_lab(build: Path, cluster_file: Path, system: Path) -> None:
    """Boot the machines and keep them until SIGTERM."""
    folder = build / "lab"
    signal.signal(signal.SIGTERM, _end)
    host.prepare_process()
    write(folder / "pid", f"{os.getpid()}\n".encode())
    try:
        cluster = validation.load(cluster_file, now=datetime.now(UTC), skips_secrets=True)
        with runs.isolated() as (disks, namespaces):
            host_routes.connect(cluster, namespaces)
            _write_commands(build, cluster, relay.start(folder, cluster, namespaces))
            backup_path = cluster.backup_target.path if cluster.backup_target else None
            machines = boot(build, cluster, system, disks, namespaces, backup_path)
            supervise = partial(supervise_machines, machines, namespaces.pid, folder / "processes")
            drill = Drill(folder, cluster_file, machines, supervise)
            drill.publish()
            wait_for_nodes([*machines], partial(_nodes, folder), supervise, folder / "failed", must_be_ready=True)
            with closing(control.Server(namespaces.pid, drill.actions)) as server:
                write(folder / "ready", b"")
                while namespaces.is_running:
                    server.serve(1)
                    supervise()
    finally:
        _remove_state_files(folder)


def boot(
    build: Path, cluster: Cluster, system: Path, disks: Path, namespaces: Namespaces, backup_path: str | None = None
) -> Machines:
    """Connect the machines of a built cluster to a new switch, and power them on. Return at once.

    Args:
        backup_path: The mount point of the lab's backup disk, or None to attach no disk.
    """
    mount_image(namespaces, system)
    machines = Machines(build, cluster, disks, namespaces)
    if backup_path:
        machines.attach_backup_disk(backup_path)
    for machine in machines.start(cluster):
        log(f"{machine.name}: {progress.BOOTING}")
    return machines


def write_kubectl(build: Path) -> Path:
    """Copy kubectl from the cache, whose files are not executable. Return the copy."""
    kubectl = next(file for file in read_fetched(build / "binaries" / "amd64.json") if file.name == "kubectl")
    write(build / "lab/kubectl", kubectl.path.read_bytes(), mode=0o755)
    return build / "lab/kubectl"


def _write_commands(build: Path, cluster: Cluster, port: int) -> None:
    folder = build / "lab"
    write(folder / "kubeconfig", kubeconfig(build / f"{cluster.admins[0]}.conf", port), mode=0o600)
    write_kubectl(build)
    write(folder / "activate", activation(folder).encode(), mode=0o644)
    # For `load`. With the name `python`, it would hide the user's own after `activate`.
    write(folder / ".python", f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n'.encode(), mode=0o755)
    for command in COMMANDS.iterdir():
        write(folder / command.name, command.read_bytes(), mode=0o755)


def activation(folder: Path) -> str:
    """Return the shell commands that select the lab in this absolute folder, its kubectl and the cluster's plug-in."""
    kubeconfig_path = shlex.quote(str(folder / "kubeconfig"))
    programs = shlex.quote(f"{folder}:{folder.parent}")
    return f'export KUBECONFIG={kubeconfig_path}\nexport PATH={programs}:"$PATH"\n'


def supervise_machines(machines: Iterable[Container], lab_pid: int, listing: Path) -> None:
    """Power on each machine that went off for a reboot, and update the file in which the lab's commands find machines.

    Each line of the file has a name, a PID and a network namespace. The first line, named "-", is the lab itself.
    After an error, the next call tries again. Ending the lab would delete the disks of all machines.
    """
    lines = _process_line("-", lab_pid)
    for machine in machines:
        if machine.wants_reboot:
            try:
                machine.power_on()
            except (BakeError, OSError) as error:
                log(f"cannot power on {machine.name} again: {error}")
        if pid := machine.find_init():
            lines += _process_line(machine.name, pid)
    with suppress(BakeError):  # the disk is full
        if not listing.exists() or listing.read_text() != lines:
            write(listing, lines.encode())


def _process_line(name: str, pid: int) -> str:
    with suppress(OSError):  # a machine can go off at any moment
        return f"{name} {pid} {Path(f'/proc/{pid}/ns/net').readlink()}\n"
    return ""


def _end(*_: object) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a second SIGTERM must not interrupt the cleanup
    sys.exit(0)


def log(text: str) -> None:
    print(text, flush=True)


def wait_for_nodes(
    machines: Sequence[Container],
    read_nodes: Callable[[], str],
    supervise: Callable[[], None],
    logs: Path,
    *,
    must_be_ready: bool,
) -> None:
    """Wait until all nodes have joined or are Ready, and log each step of each machine.

    Args:
        read_nodes: Returns the NodeList in JSON. Raises LabError while no API server answers.
        logs: The folder for the machines' logs after a failure.

    Raises:
        BakeError: A machine goes off, or the nodes take more than MINUTES.
    """
    names = [machine.name for machine in machines if machine.node.runs_kubelet]
    steps = dict.fromkeys(machines, progress.BOOTING)

    def all_ready() -> bool:
        supervise()
        nodes: dict[str, bool] = {}
        with suppress(LabError):  # no API server answers yet
            nodes = readiness(read_nodes())
        for machine in machines:
            if not machine.is_on and not machine.wants_reboot:
                # wait() would retry after a LabError.
                raise BakeError(f"the machine powered off\n{machine.console[-2000:]}", where=machine.name)
            step = progress.step(machine.console, nodes.get(machine.name))
            if step != steps[machine]:
                steps[machine] = step
                log(f"{machine.name}: {step}")
        return all(nodes.get(name) if must_be_ready else name in nodes for name in names)

    try:
        wait(all_ready, MINUTES * 60, "all nodes are Ready" if must_be_ready else "all nodes join", interval=1)
    except BakeError:
        for machine in machines:
            write(logs / f"{machine.name}.log", (machine.console + machine.journal).encode(), mode=0o600)
        log(f"The machines' consoles and journals are in {logs}")
        raise


def _nodes(folder: Path) -> str:
    kubectl = [f"{folder}/kubectl", f"--kubeconfig={folder}/kubeconfig", "get", "--raw", "/api/v1/nodes"]
    return host.run([*kubectl, "--request-timeout=3s"]).stdout  # a starting API server would block for long


def readiness(node_list: str) -> dict[str, bool]:
    """Return whether each Node of a NodeList in JSON is Ready, by name."""
    return {
        node["metadata"]["name"]: any(
            condition["type"] == "Ready" and condition["status"] == "True"
            for condition in node["status"].get("conditions", [])
        )
        for node in json.loads(node_list)["items"]
    }


def kubeconfig(admin_conf: Path, port: int) -> bytes:
    """Return the administrator's kubeconfig, changed to connect to this port of 127.0.0.1."""
    config = yaml.safe_load(admin_conf.read_text())
    context = config["contexts"][0]
    (cluster,) = (entry for entry in config["clusters"] if entry["name"] == context["context"]["cluster"])
    cluster["cluster"]["server"] = f"https://127.0.0.1:{port}"
    changes = {"clusters": [cluster], "contexts": [context], "current-context": context["name"]}
    text: str = yaml.safe_dump({**config, **changes})
    return text.encode()


if __name__ == "__main__":
    try:
        run_lab(*map(Path, sys.argv[1:]))
    except BakeError as error:
        sys.exit(f"ERROR: {error}")
