"""The build graph: every task, and what it is built from.

`doit` builds the whole cluster, `doit node:NAME` one machine. `doit list` lists the tasks, and `doit help` the commands
and arguments. In this folder, the default is the sample cluster. An operator's site loads this same file, with its own
cluster file as the default. The docstring of a task is its help.
"""

from functools import partial

from nodebake.builder.commands.arguments import argument, command_line, is_update, read_build, requested_machines
from nodebake.builder.commands.lab import LabCommands
from nodebake.builder.site import stored_files
from nodebake.builder.tasks.debian_versions import lock_debian_versions
from nodebake.builder.tasks.doit_plugin.site import ensure_main
from nodebake.builder.tasks.doit_plugin.tasks import Task, Tasks, action, task, tasks
from nodebake.builder.tasks.media_size import check_media_size
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.tasks.steps.admin import AdminFiles, Schema
from nodebake.builder.tasks.steps.boot_media import BootMedia
from nodebake.builder.tasks.steps.charts import Charts
from nodebake.builder.tasks.steps.completeness import ObjectsCheck, SystemCheck
from nodebake.builder.tasks.steps.disks import Disks
from nodebake.builder.tasks.steps.machines import Seeds
from nodebake.builder.tasks.steps.operating_system import OperatingSystems
from nodebake.builder.tasks.steps.payloads import Payloads, Volume
from nodebake.builder.tasks.steps.report import Report
from nodebake.builder.tasks.steps.settings import FilesCheck, NetplanCheck, SettingsCheck
from nodebake.builder.tasks.steps.sources import Binaries, Images, Packages
from nodebake.builder.tasks.steps.update import UpdateBundle, iso_tasks
from nodebake.builder.tasks.stops import check_stops, first_task
from nodebake.builder.util.installation import RECIPES

ensure_main()
build = read_build(default=RECIPES / "clusters/ha.yaml")
machines = partial(requested_machines, build)
binaries = Binaries(build)
packages = Packages(build)
charts = Charts(build)
images = Images(build)
systems = OperatingSystems(build)
payloads = Payloads(build)
seeds = Seeds(build)
disks = Disks(build)
lab = LabCommands(build, argument("images"))

DOIT_CONFIG = {
    "default_tasks": [
        "binaries",
        "packages",
        "images",
        "os",
        "payload",
        "volume",
        "boot",
        "node",
        "admin",
        "report",
        "schema",
    ],
}


def task__store() -> Task:
    """check the build host, and generate the keys and tokens that the secret store lacks"""
    return {"actions": [action(build.examine_host), action(prepare_build, build, is_update())], "uptodate": [False]}


def task__stops() -> Task:
    """stop at a loss, a leak or a certain failure that acknowledgedWarnings does not name"""
    checks = [f"charts:{charts.name(key)}" for key in charts.keys()]  # noqa: SIM118 - not a dictionary
    to_install = [] if is_update() else machines("node", "disk", needed_by=["lab"])
    check = action(check_stops, build, build.cluster.nodes if to_install is None else to_install)
    keep = action(stored_files.keep, build)  # only a file that has passed the checks replaces the stored copy
    return {"actions": [check, keep], "task_dep": ["_store", *checks], "uptodate": [False]}


def task__debian() -> Task:
    """choose the versions of Debian's packages, for the operating system and all payloads together"""
    choose = action(lock_debian_versions, build, is_update())
    return {"actions": [choose], "task_dep": [first_task(command_line.tasks)], "uptodate": [False]}


def task__check() -> Tasks:
    """fail before a long build instead of after it"""
    yield {"name": "disk", "actions": [action(disks.check, machines("disk") or build.cluster.nodes)]}
    yield {"name": "lab", "actions": [action(lab.check)]}


def task__settings() -> Tasks:
    """check the flags and fields of the cluster file with the real programs"""
    return tasks(SettingsCheck(build), after=["_store"])


def task__netplan() -> Tasks:
    """check the network settings with the real netplan"""
    return tasks(NetplanCheck(build), after=["_debian"])


def task__files() -> Tasks:
    """check your own files for the machines with the programs that will read them"""
    return tasks(FilesCheck(build), after=["_debian"])


def task__objects() -> Tasks:
    """check the images of extraObjects and helmCharts"""
    return tasks(ObjectsCheck(build), needs=[charts, images])


def task__system() -> Tasks:
    """check that the operating system has the kernel modules and the shared libraries"""
    return tasks(SystemCheck(build), needs=[binaries, systems])


def task__media() -> Task:
    """warn before huge full media are written"""
    return {"actions": [action(check_media_size, build)], "task_dep": ["payload"], "uptodate": [False]}


def task__isos() -> Task:
    """choose the machines that need a new ISO with an update"""
    return {"actions": [action(iso_tasks, build)], "task_dep": ["payload", "os", "_system"], "uptodate": [False]}


def task_binaries() -> Tasks:
    """download or build the components"""
    return tasks(binaries, after=[first_task(command_line.tasks)])


def task_packages() -> Tasks:
    """download the Debian packages that the machines lack, with their dependencies"""
    return tasks(packages, after=["_debian"])


def task_charts() -> Tasks:
    """download the Helm charts, and check them and extraObjects with the real Helm and API server"""
    yield {"name": None, "task_dep": ["_stops"], "doc": task_charts.__doc__}  # doit's group of the subtasks
    yield from tasks(charts, after=["_store", "_settings"])


def task_images() -> Tasks:
    """build or download the container images"""
    return tasks(images, needs=[charts, binaries], after=["_debian", "charts"])


def task_os() -> Tasks:
    """build the operating system image from Debian's packages"""
    return tasks(systems, after=["_debian"])


def task_payload() -> Tasks:
    """pack the payloads, which all machines of one role share"""
    return tasks(payloads, needs=[binaries, images, packages], after=["_files", "_netplan", "_settings", "_objects"])


def task_node() -> Tasks:
    """build one machine's tarball and ISO

    `node:NAME` builds the named machine, and `node` all machines.
    """
    keys = machines("node", "disk", needed_by=["lab", "update"])
    return tasks(seeds, needs=[payloads, systems], after=["_system", "_media"], keys=keys)


def task_update() -> Task:
    """write the update bundle for a running cluster: build/updates/CLUSTER-update-N.tar and its blobs

    Preview the changes with `doit diff`. Carry the directory build/updates to the site, and run
    `kubectl nodebake update BUNDLE` there. Copy the site's receipt back into build/updates: it keeps bundles small.
    """
    step = UpdateBundle(build, is_complete=argument("include") is not None)
    return {**task(step, after=["admin", "report"]), "calc_dep": ["_isos"]}


def task_disk() -> Tasks:
    """build one machine's disk image: what its ISO would install

    `disk:NAME` builds the image of the named machine, and `disk` the images of all machines.
    """
    return tasks(disks, needs=[systems, seeds], after=["_check:disk"], keys=machines("disk"))


def task_volume() -> Tasks:
    """write the ISO with all payloads, for machines with thin media"""
    return tasks(Volume(build), needs=[payloads])


def task_boot() -> Tasks:
    """write boot.iso and its iPXE script, from which machines with thin media start"""
    return tasks(BootMedia(build), needs=[systems])


def task_admin() -> Task:
    """write the administrators' files: admin.conf, kubectl-nodebake, trust.tar.gz, known_hosts"""
    return task(AdminFiles(build), after=[first_task(command_line.tasks)])


def task_report() -> Task:
    """write report.html, which describes the cluster for reviewers"""
    return task(Report(build), after=["payload", "os", "_system"])


def task_schema() -> Task:
    """write the cluster file's JSON Schema, for editors"""
    return task(Schema(build))


def task_lab() -> Task:
    """build the cluster, and boot it on this host in containers (root); images=DIR loads more image archives"""
    return {"actions": [action(lab.up)], "task_dep": ["_check:lab", "node", "volume", "admin"]}


def task_lab_down() -> Task:
    """stop the lab and remove its machines' disks (root)"""
    return {"basename": "lab:down", "actions": [action(lab.down)]}
