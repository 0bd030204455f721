"""Read and check the machines' settings of the cluster, and merge those of a node or pool into them."""

import re
import stat
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Final

from nodebake.builder.clusterfile import kernel_args
from nodebake.builder.clusterfile.schema import FileEntry, OperatingSystem, Syslog, SystemSettings
from nodebake.builder.model.cluster import LogCollector, Role
from nodebake.builder.model.findings import Finding, Loc
from nodebake.builder.model.machine import DataDisk, MachineSettings, OperatorFile, can_be_enabled
from nodebake.builder.util import certificate_files, literal_secrets, machine_content
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind
from nodebake.protocol import paths
from nodebake.protocol.artifacts.installer_settings import DiskRule, is_persistent

MAX_BYTES: Final = 1 << 20  # of all files of a machine. Each machine has its own copy in an update bundle.
MAX_TOTAL_BYTES: Final = 64 << 20  # of all these copies. A control plane that catches up reads at most 256 MiB.
_ONLY_ROOT: Final = (0o400, 0o600)
# A directory, the program that reads it, the names that the program reads there, and these names in words
_READ_NAMES: Final = (
    (r"/etc/containerd/conf\.d", "containerd", r".*\.toml", "that ends in .toml"),
    (r"/etc/modprobe\.d", "modprobe", r".*\.conf", "that ends in .conf"),
    (r"/etc/ssh/sshd_config\.d", "sshd", r".*\.conf", "that ends in .conf"),
    (r"/etc/sudoers\.d", "sudo", r"[^.]*", "without a dot"),
    (r"/etc/(systemd/.*|sysusers|tmpfiles)\.d", "systemd", r".*\.conf", "that ends in .conf"),
    (r"/etc/udev/rules\.d", "udev", r".*\.rules", "that ends in .rules"),
)
# The kubelet (protectKernelDefaults) and the pod network need these values.
REQUIRED_SYSCTLS: Final = {
    "kernel.keys.root_maxbytes": "25000000",
    "kernel.keys.root_maxkeys": "1000000",
    "kernel.panic": "10",
    "kernel.panic_on_oops": "1",
    "net.bridge.bridge-nf-call-iptables": "1",
    "net.ipv4.ip_forward": "1",
    "vm.overcommit_memory": "1",
    "vm.panic_on_oom": "0",
}


def _are_nested(first: str, second: str) -> bool:
    return PurePosixPath(first).is_relative_to(second) or PurePosixPath(second).is_relative_to(first)


def _unstable_name(device: str, loc: Loc) -> Finding:
    problem = f"{device} can be a different disk on each boot, so the machine may format the wrong empty disk"
    remedy = "Use the disk's link in /dev/disk/by-id or /dev/disk/by-path."
    return Finding(problem, remedy, loc, Kind.UNSTABLE_DISK_NAME, device)


class MachineRules:
    """Builds the settings of each node and pool.

    Args:
        spec: The settings of the cluster.
        find_file: Called with a name from the cluster file and the steps to its place. It returns the path of the
            readable file, or reports an error and returns None.
        find_secret_file: Called like find_file, but with NamedFile.setting first. It also looks in the secret store.
        check_links: Called like find_file. It reports an error if a supplier may have redirected the name.
        is_earlier: True for an earlier state of the site, to which nobody can add `permissions`.

    Attributes:
        findings: The errors and warnings so far.
        secrets: The source of a secret file -> description of its content.
    """

    def __init__(
        self,
        spec: OperatingSystem,
        find_file: Callable[..., Path | None],
        find_secret_file: Callable[..., Path | None],
        check_links: Callable[..., object],
        is_earlier: bool,
    ) -> None:
        self.findings: list[Finding] = []
        self.secrets: dict[Path, str] = {}
        self._find_secret_file = find_secret_file
        self._spec = spec
        self._find_file = find_file
        self._check_links = check_links
        self._is_earlier = is_earlier
        self._total_bytes = 0
        # The real-time kernel hides the firmware's variables by default. The installer, mirrors and updates need them.
        required = MachineSettings(kernel_args=("efi=runtime",) if spec.kernel == "realtime" else ())
        self._shared = self._merged(required, spec, ("operatingSystem",))

    def settings(
        self, entry: SystemSettings, loc: Loc, count: int, role: Role, *, runs_etcd: bool
    ) -> MachineSettings | None:
        """Return the settings of a node or pool with `count` machines, or None if it has none."""
        settings = self._merged(self._shared, entry, loc)

        def is_used(mount_point: str) -> bool:
            return runs_etcd if mount_point == paths.ETCD_DATA else role in ("control-plane", "worker")

        for at, disk in enumerate(entry.disks):
            if not is_used(disk.mount_point):
                problem = f"cannot use a disk for {disk.mount_point}: no service of this {role} machine writes there"
                self.findings.append(Finding(problem, "Remove it.", (*loc, "disks", at, "mountPoint")))
        settings = replace(settings, disks=tuple(disk for disk in settings.disks if is_used(disk.mount_point)))
        size = count * sum(map(len, [*(file.data for file in settings.files), *settings.trusted_cas]))
        if self._total_bytes <= MAX_TOTAL_BYTES < self._total_bytes + size:
            problem = f"the files and trustedCAs of all machines together are larger than {MAX_TOTAL_BYTES >> 20} MiB"
            self.findings.append(Finding(problem, "Put large files into a container image.", loc))
        self._total_bytes += size
        self._check_units(settings, self._spec, ("operatingSystem",))
        self._check_units(settings, entry, loc)
        return None if settings == MachineSettings() else settings

    def install_disk(self, entry: SystemSettings, loc: Loc) -> DiskRule | None:
        """Return the rule of a node or pool. Rules are not merged, so that `wipe` never reaches another disk."""
        keys = entry.install_disk or self._spec.install_disk
        if keys is None:
            return None
        rule = DiskRule(**{name: value for name, value in keys if value is not None})
        place = (*loc, "installDisk") if entry.install_disk else ("operatingSystem", "installDisk")
        finding = None
        if self._spec.type == "none":
            finding = Finding("installDisk has no effect with operatingSystem.type: none", "Remove it.", place)
        elif rule.path in [disk.device for disk in (*self._spec.disks, *entry.disks)]:
            problem = f"cannot install on {rule.path}: it is also listed under disks"
            finding = Finding(problem, "Give the operating system its own disk.", (*place, "path"))
        elif rule.max_size and rule.max_size < rule.min_size:
            finding = Finding("no disk can match: maxSize is below minSize", "Raise maxSize.", (*place, "maxSize"))
        elif rule.mirror and (rule.path or rule.serial or rule.wipe):
            problem = "a mirror needs two disks, but path, serial and wipe apply to one disk"
            remedy = "Use model, minSize, maxSize or smallest. The installer's console offers to wipe used disks."
            finding = Finding(problem, remedy, (*place, "mirror"))
        elif rule.wipe and not rule.identifies_disk:
            problem = "cannot wipe a disk by this rule: if the boot disk is dead or late, it can match another disk"
            finding = Finding(problem, "Set serial, or a path in /dev/disk/by-id, for each node.", (*place, "wipe"))
        elif rule.path and not rule.names_disk:
            finding = _unstable_name(rule.path, (*place, "path"))
        if finding and finding not in self.findings:
            self.findings.append(finding)
        return rule

    def log_collector(self, entry: Syslog) -> LogCollector:
        certificates = self._certificates(entry.ca, ("monitoring", "syslog", "ca"), for_go=False)
        return LogCollector(entry.server, b"".join(certificates).decode())

    def _check_units(self, settings: MachineSettings, entry: SystemSettings, loc: Loc) -> None:
        """Check the operator's own units. checks/system_image.py checks those of the operating system."""
        for at, unit in enumerate(entry.units):
            if settings.defines(unit) and not any(can_be_enabled(file.data) for file in settings.files_of(unit)):
                problem = f"cannot enable {unit}: it has no [Install] section with WantedBy"
                remedy = "Add that section. If a timer or socket starts the unit, list only the timer or socket."
                self.findings.append(Finding(problem, remedy, (*loc, "units", at)))

    def _merged(self, base: MachineSettings, entry: SystemSettings, loc: Loc) -> MachineSettings:
        if not entry.model_fields_set:
            return base
        for name, value in entry.sysctls.items():
            if REQUIRED_SYSCTLS.get(name, value) != value:
                problem = f"cannot set {name} to {value}: Kubernetes needs {REQUIRED_SYSCTLS[name]}"
                self.findings.append(Finding(problem, "Remove it.", (*loc, "sysctls", name)))
        files = list(base.files)
        for at, item in enumerate(entry.files):
            files += self._file(item, files, (*loc, "files", at))
        if entry.files and (size := sum(len(file.data) for file in files)) > MAX_BYTES:
            problem = f"the files of one machine may total at most {MAX_BYTES} bytes, got {size}"
            self.findings.append(Finding(problem, "Put large files into a container image.", (*loc, "files")))
        authorities = list(base.trusted_cas)
        for at, name in enumerate(entry.trusted_cas):
            authorities += self._certificates(name, (*loc, "trustedCAs", at))
        disks = list(base.disks)
        for at, disk in enumerate(entry.disks):
            if any(other.device == disk.device or _are_nested(other.mount_point, disk.mount_point) for other in disks):
                problem = f"another disk has the device {disk.device}, or a mount point in or above {disk.mount_point}"
                self.findings.append(Finding(problem, "Give each disk its own.", (*loc, "disks", at)))
            if not is_persistent(disk.device):
                self.findings.append(_unstable_name(disk.device, (*loc, "disks", at, "device")))
            disks.append(DataDisk(disk.device, disk.filesystem, disk.mount_point))
        return MachineSettings(
            files=tuple(files),
            sysctls=tuple(sorted((dict(base.sysctls) | entry.sysctls).items())),
            kernel_modules=tuple(dict.fromkeys([*base.kernel_modules, *entry.kernel_modules])),
            trusted_cas=tuple(dict.fromkeys(authorities)),
            disks=tuple(disks),
            units=tuple(sorted({*base.units, *entry.units})),
            kernel_args=self._kernel_args(base, entry.kernel_args, (*loc, "kernelArgs")),
        )

    def _kernel_args(self, base: MachineSettings, added: list[str], loc: Loc) -> tuple[str, ...]:
        arguments = kernel_args.merged(base.kernel_args, added)
        if added and self._spec.type == "none":
            problem = "kernelArgs has no effect with operatingSystem.type: none"
            self.findings.append(Finding(problem, "Set the arguments in the boot loader of your own Linux.", loc))
        elif sum(map(kernel_args.is_serial_console, added)) > 1:
            self.findings.append(Finding("a machine can have only one serial console", "Remove the others.", loc))
        elif added and len(" ".join(arguments)) > kernel_args.MAX_LENGTH:
            problem = (
                f"the kernel arguments of one machine may have at most {kernel_args.MAX_LENGTH} characters in total"
            )
            self.findings.append(Finding(problem, "Put module options into a file in /etc/modprobe.d.", loc))
        return arguments

    def _file(self, entry: FileEntry, earlier: list[OperatorFile], loc: Loc) -> Iterator[OperatorFile]:
        for other in earlier:
            if _are_nested(entry.path, other.path):
                problem = f"cannot write {entry.path}: the machine already gets the file {other.path}"
                remedy = "Remove one of them. The files of a node or pool are added to those of the cluster."
                self.findings.append(Finding(problem, remedy, (*loc, "path")))
        folder, _, name = entry.path.rpartition("/")
        for folders, program, names, rule in _READ_NAMES:
            if re.fullmatch(folders, folder) and not re.fullmatch(names, name):
                problem = f"{program} ignores {entry.path}"
                place = (*loc, "path")
                self.findings.append(Finding(problem, f"Use a name {rule}.", place, Kind.IGNORED_FILE, entry.path))
        self._check_links(entry.source, *loc, "source")
        permissions = f"the permissions {entry.permissions:04o}" if entry.permissions else "no permissions"
        setting = f"operatingSystem.files, {entry.path} with {permissions}"
        source = self._find_secret_file(setting, entry.source, *loc, "source")
        if source and self._is_allowed(source, entry.source, (*loc, "source")):
            try:
                data = machine_content.read(source, entry.path)
            except BakeError as error:
                self.findings.append(Finding.of(error, (*loc, "source")))
                return
            self._check_secrecy(entry, source, data, loc)
            mode = entry.permissions or machine_content.mode_of(data)
            yield OperatorFile(entry.path, data, mode, tuple(entry.restart))

    def _check_secrecy(self, entry: FileEntry, source: Path, data: bytes, loc: Loc) -> None:
        """Ask for the permissions of a file that seems to be secret. Git does not keep the mode of its source."""
        source_mode = stat.S_IMODE(source.stat().st_mode)
        is_private = not source_mode & stat.S_IROTH  # with a strict umask, a secret looks like any other file
        is_searched = b"\0" not in data and entry.path != "/etc/nsswitch.conf"  # which has a line "passwd: files"
        finding = next(literal_secrets.in_file(data.decode(errors="replace") if is_searched else ""), None)
        if finding:
            self.secrets[source] = f"{finding.description} (line {finding.line})"
        elif entry.permissions in _ONLY_ROOT or (is_private and not (entry.permissions or 0) & stat.S_IROTH):
            self.secrets[source] = f"the machines' private file {entry.path}"
        if entry.permissions is None and (finding or is_private) and not self._is_earlier:
            reason = f"contains {self.secrets[source]}" if finding else f"has the mode {source_mode:04o}"
            public = machine_content.mode_of(data)
            problem = f"cannot choose the permissions of {entry.path}: {entry.source} {reason}, so it may be secret"
            remedy = f'Add permissions: "{public & 0o700:04o}" for a secret, or "{public:04o}" if anybody may read it.'
            self.findings.append(Finding(problem, remedy, (*loc, "source")))

    def _certificates(self, name: str, loc: Loc, *, for_go: bool = True) -> list[bytes]:
        path = self._find_file(name, *loc)
        if not (path and self._is_allowed(path, name, loc)):
            return []
        try:
            certificates = certificate_files.certificates(path, for_go=for_go)
        except BakeError as error:
            self.findings.append(Finding.of(error, loc))
            return []
        return [certificate_files.as_pem([certificate]) for certificate in certificates]

    def _is_allowed(self, path: Path, name: str, loc: Loc) -> bool:
        """Return whether machines may get a file. Otherwise report an error."""
        if path.stat().st_size > MAX_BYTES:
            problem = f"{name} is larger than {MAX_BYTES} bytes"
            self.findings.append(Finding(problem, "Put large files into a container image.", loc))
            return False
        if certificate_files.has_private_key(path.read_bytes()):
            problem = f"cannot put {name} on the machines: it contains a private key"
            self.findings.append(Finding(problem, "Remove the key. Give keys to pods as Secrets.", loc))
            return False
        return True
