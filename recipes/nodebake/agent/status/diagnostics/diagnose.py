"""Write the diagnostic archive of `nodebake diagnose`, for support.

The archive has a fixed list of files and of command output. Known secrets, and text that looks like a secret, are
replaced by "[removed]". These files are never included: private keys, tokens, kubeconfigs with credentials, the
encryption key of Secrets, the cluster's objects, passwords of registries, and logs of pods outside of kube-system.
"""

from __future__ import annotations

import io
import logging
import os
import tarfile
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import FIRST_BOOT_UNIT

from ...host import systemd
from ...host.identity import identity
from ...host.system import System, run
from .. import certificates, collect, terminal
from .redact import Redactor

log = logging.getLogger(__name__)

_BIN = f"{paths.CURRENT_PAYLOAD}/bin"
_MAX_JOURNAL_LINES = "3000"
_MAX_LOG_BYTES = 256 << 10  # from the end of a log file
_MAX_FILE_BYTES = 4 << 20  # of any other file, and of a program's output

# Paths without the leading slash. Which of these files exist depends on the machine's role and configuration.
FILES = (
    "etc/nodebake/node.env",
    "etc/nodebake/settings.env",
    "etc/nodebake/node.json",
    "etc/nodebake/files",
    "opt/nodebake/current/images.json",
    "etc/nodebake/inventory.json",
    "etc/nodebake/chrony*.conf",
    "etc/nodebake/haproxy*.cfg",
    "etc/nodebake/keepalived*.conf",
    "etc/kubernetes/admission.yaml",
    "etc/kubernetes/audit-policy.yaml",
    "etc/kubernetes/authentication.yaml",
    "etc/kubernetes/authorization.yaml",
    "etc/kubernetes/kube-proxy.yaml",
    "etc/kubernetes/kube-proxy-site.yaml",
    "etc/kubernetes/kubelet.yaml",
    "etc/kubernetes/scheduler.yaml",
    "etc/kubernetes/kubelet.conf.d/*.conf",
    "etc/kubernetes/kube-proxy.conf",
    "etc/kubernetes/flanneld.conf",
    "etc/kubernetes/flannel-net-conf.json",
    "etc/kubernetes/resolv.conf",
    "run/flannel/subnet.env",
    "etc/containerd/config.toml",
    "etc/crictl.yaml",
    "etc/cni/net.d/*",
    "var/lib/containerd/nodebake-images",
    "etc/sysctl.d/9?-*.conf",
    "etc/modules-load.d/nodebake.conf",
    "etc/tmpfiles.d/nodebake*.conf",
    "etc/sysusers.d/nodebake.conf",
    "etc/systemd/journald.conf.d/*.conf",
    "etc/systemd/timesyncd.conf.d/*.conf",
    "etc/systemd/logind.conf.d/*.conf",
    "etc/systemd/resolved.conf.d/*.conf",
    "etc/systemd/network/*",
    "run/systemd/network/*",
    "etc/netplan/*.yaml",
    "etc/network/interfaces",
    "etc/network/interfaces.d/*",
    "etc/hosts",
    "etc/hostname",
    "etc/resolv.conf",
    "etc/fstab",
    "etc/os-release",
    "usr/lib/nodebake/os-version",
    "proc/cmdline",
    "proc/meminfo",
    "proc/pressure/*",
    "proc/sys/kernel/tainted",
    "var/lib/nodebake/journal",
    "var/lib/nodebake/installed",
    "var/lib/nodebake/etcd-disk",
    "run/cloud-init/status.json",
    "run/cloud-init/result.json",
    "var/lib/cloud/data/*.json",
)
LOGS = (
    "var/log/cloud-init.log",
    "var/log/cloud-init-output.log",
    "var/log/dpkg.log",
    "var/log/apt/*.log",
    "var/lib/systemd/pstore/*/dmesg.txt",  # the kernel's last messages before a crash, from ACPI's ERST
    "var/lib/systemd/pstore/*/*/dmesg.txt",  # the same from UEFI variables
    "var/log/pods/kube-system_*/*/*.log",
)
# The archive has only the names and sizes of these files, because their contents may be secret.
LISTED = (
    "etc/kubernetes/*",
    "etc/kubernetes/pki/*",
    "etc/etcd/pki/*",
    "etc/nodebake/*",
    "etc/nodebake/objects/*",
    "etc/nodebake/charts/*",
    "etc/kubernetes/metrics-server/*",
    "etc/containerd/*",
    "etc/containerd/certs.d/*/*",
    "etc/containerd/conf.d/*",
    "var/lib/kubelet/*",
    "var/lib/kubelet/pki/*",
    "var/lib/etcd/member/*/*",
    "var/lib/nodebake/*",
    "var/lib/nodebake-blobs/*",
    "var/lib/nodebake-generations/*/*",
    "opt/nodebake/*",
    "opt/nodebake/*/*",
    "opt/nodebake/current/*/*",
    "var/log/pods/*",
)
COMMANDS: dict[str, list[str]] = {
    "system/uname": ["uname", "-a"],
    "system/uptime": ["uptime"],
    "system/time": ["timedatectl"],
    "system/virtualization": ["systemd-detect-virt"],
    "system/processes": ["ps", "-eo", "pid,ppid,user,stat,lstart,rss,nlwp,comm,cgroup"],  # arguments may be secret
    "system/memory": ["free", "-m"],
    "system/modules": ["lsmod"],
    "system/sysctl": [
        "sysctl",
        "-a",
        "--pattern",
        r"^(fs\.|vm\.|kernel\.(panic|pid_max|keys|threads)|net\.(bridge|core|netfilter)\.|net\.ipv4\.(conf|ip_|neigh))",
    ],
    "system/packages": ["dpkg-query", "--show", "--showformat=${db:Status-Abbrev} ${Package} ${Version}\n"],
    "disks/space": ["df", "-hT"],
    "disks/inodes": ["df", "-i"],
    "disks/mounts": ["findmnt", "--all", "--output=TARGET,SOURCE,FSTYPE,OPTIONS"],
    "disks/devices": ["lsblk", "--output=NAME,SIZE,TYPE,FSTYPE,LABEL,MOUNTPOINTS"],
    "network/addresses": ["ip", "-details", "-statistics", "address"],
    "network/routes": ["ip", "route", "show", "table", "all"],
    "network/rules": ["ip", "rule"],
    "network/neighbours": ["ip", "neighbour"],
    "network/networkd": ["networkctl", "--no-pager", "status", "--all"],
    "network/resolver": ["resolvectl", "--no-pager", "status"],
    "network/sockets": ["ss", "-tulnp"],
    "network/connections": ["ss", "-s"],
    "network/nft": [f"{_BIN}/nft", "list", "ruleset"],
    "systemd/units": ["systemctl", "--no-pager", "--all", "list-units"],
    "systemd/failed": ["systemctl", "--no-pager", "--failed"],
    "systemd/jobs": ["systemctl", "--no-pager", "list-jobs"],
    "systemd/timers": ["systemctl", "--no-pager", "--all", "list-timers"],
    "systemd/boot-times": ["systemd-analyze", "--no-pager", "critical-chain"],
    "containers/pods": [f"{_BIN}/crictl", "pods"],
    "containers/containers": [f"{_BIN}/crictl", "ps", "--all"],
    "containers/images": [f"{_BIN}/crictl", "images", "--verbose"],
    "containers/disk": [f"{_BIN}/crictl", "imagefsinfo"],
    "containers/kept-images": [f"{_BIN}/ctr", "--namespace=k8s.io", "images", "check"],
    "cloud-init/status": ["cloud-init", "status", "--long"],
}
# Program of the payload -> arguments that print its version.
VERSIONS: dict[str, list[str]] = {
    "containerd": ["--version"],
    "crictl": ["--version"],
    "ctr": ["--version"],
    "etcd": ["--version"],
    "flanneld": ["--version"],
    "kube-apiserver": ["--version"],
    "kube-controller-manager": ["--version"],
    "kube-proxy": ["--version"],
    "kube-scheduler": ["--version"],
    "kubelet": ["--version"],
    "runc": ["--version"],
    "keepalived": ["--version"],
    "nft": ["--version"],
    "python3.13": ["--version"],
    "haproxy": ["-v"],
    "kubectl": ["version", "--client"],
}
SYSTEM_VERSIONS = (["openssl", "version"], ["systemctl", "--version"])


@dataclass(frozen=True)
class Diagnosis:
    """The archive that was written.

    Attributes:
        path: The archive.
        missing: What the archive lacks, and why, one line each. The archive has this list in about.txt.
    """

    path: Path
    missing: list[str]


def write(
    system: System, destination: Path | None, add_cluster: Callable[[DiagnosticArchive], None] | None = None
) -> Diagnosis:
    """Write the archive, with mode 0600.

    Args:
        system: The machine.
        destination: Path of the archive. None for a new file in root's home directory or in the current directory.
        add_cluster: Adds the contents for the whole cluster, which replace those for this machine.

    Raises:
        OSError: The archive cannot be written.
    """
    machine = identity(system)
    subject = machine.cluster if add_cluster else machine.node
    name = f"nodebake-{subject or 'unknown'}-{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
    destination = destination or _default_folder() / f"{name}.tar.gz"
    temporary = destination.with_name(f".{destination.name}.{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file, tarfile.open(fileobj=file, mode="w:gz", compresslevel=6) as tar:
            archive = DiagnosticArchive(tar, name, Redactor.for_machine(system))
            if add_cluster:
                add_cluster(archive)
            else:
                _add_all(system, archive)
            _add_about(system, archive)
        temporary.replace(destination)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    return Diagnosis(destination, archive.missing)


def _default_folder() -> Path:
    home = Path("/root")
    return home if os.geteuid() == 0 and home.is_dir() and os.access(home, os.W_OK) else Path.cwd()


class DiagnosticArchive:
    """A tar archive that removes secrets from all text that is added."""

    def __init__(self, tar: tarfile.TarFile, folder: str, redactor: Redactor) -> None:
        self.missing: list[str] = []
        self.size = 0  # bytes, before compression
        self._tar = tar
        self._folder = folder
        self._redactor = redactor
        self._mtime = int(time.time())

    def add_text(self, name: str, text: str) -> None:
        self.add_redacted(name, self._redactor.redact(text).encode(errors="replace"))

    def add_redacted(self, name: str, data: bytes) -> None:
        """Add a file from which the secrets have been removed already."""
        member = tarfile.TarInfo(f"{self._folder}/{name.lstrip('/')}")
        member.size = len(data)
        member.mode = 0o600
        member.mtime = self._mtime
        self._tar.addfile(member, io.BytesIO(data))
        self.size += len(data)

    def add_output(self, name: str, command: list[str]) -> None:
        """Run a program, and add its output and its errors."""
        result = run(command, limit=_MAX_FILE_BYTES, errors=True)
        if result.error:
            self.record_missing(f"{name}: {result.error}")
        elif result.code:
            self.record_missing(f"{name}: {command[0]} failed with exit code {result.code}")
        if result.text:
            self.add_text(f"{name}.txt", result.text)

    def record_missing(self, line: str) -> None:
        if line not in self.missing:
            self.missing.append(line)


def _add_all(system: System, archive: DiagnosticArchive) -> None:
    sections: dict[str, Callable[[System, DiagnosticArchive], None]] = {
        "status": _add_status,
        "files": _add_files,
        "listing": _add_listing,
        "certificates": _add_certificates,
        "systemd": _add_unit_properties,
        "journals": _add_journals,
        "commands": _add_commands,
        "versions": _add_versions,
    }
    for name, add_section in sections.items():
        log.debug("adding the section '%s' to the diagnostic archive", name)
        try:
            add_section(system, archive)
        except Exception as error:  # a broken machine needs the other sections most
            archive.record_missing(f"{name}: {type(error).__name__}: {error}")


def _add_about(system: System, archive: DiagnosticArchive) -> None:
    for line in system.unreadable:
        archive.record_missing(line)
    summary = "Nothing is missing from this archive."
    if archive.missing:
        summary = "\n  ".join(["Missing from this archive:", *archive.missing])
    archive.add_text("about.txt", f"{summary}\n\n{__doc__}")


def _add_status(system: System, archive: DiagnosticArchive) -> None:
    status = collect.gather(system)
    archive.add_text("status.txt", "\n".join(terminal.lines(status, colour=False)) + "\n")
    archive.add_text("status.json", status.json() + "\n")


def _add_files(system: System, archive: DiagnosticArchive) -> None:
    patterns = list(FILES)
    for unit in sorted({*systemd.names(system), FIRST_BOOT_UNIT}):
        for folder in ("/etc/systemd/system", "/run/systemd/system"):
            patterns += [f"{folder}/{unit}", f"{folder}/{unit}.d/*.conf"]
    for path in _expand(system, patterns):
        _add_file(archive, path, system.read(path, _MAX_FILE_BYTES))
    for path in _expand(system, LOGS):
        _add_file(archive, path, system.read(path, _MAX_LOG_BYTES, tail=True))


def _expand(system: System, patterns: Iterable[str]) -> Iterator[str]:
    for pattern in patterns:
        if "*" in pattern or "?" in pattern:
            yield from system.glob(pattern)
        else:
            yield pattern


def _add_file(archive: DiagnosticArchive, path: str, content: bytes | None) -> None:
    if content is None:
        return
    if b"\0" in content:
        archive.record_missing(f"{path}: left out, because secrets can only be removed from text files")
    else:
        archive.add_text(f"files/{path.lstrip('/')}", content.decode(errors="replace"))


def _add_listing(system: System, archive: DiagnosticArchive) -> None:
    lines = []
    for path in sorted(set(_expand(system, LISTED))):
        try:
            info = system.path(path).lstat()
        except OSError:
            continue
        modified = datetime.fromtimestamp(info.st_mtime, UTC)
        lines.append(f"{info.st_mode:06o} {info.st_uid:6} {info.st_size:12} {modified:%Y-%m-%dT%H:%M:%SZ} {path}\n")
    archive.add_text("listing.txt", "".join(lines))


def _add_certificates(system: System, archive: DiagnosticArchive) -> None:
    options = ("-subject", "-issuer", "-serial", "-dates", "-fingerprint", "-sha256", "-ext", "subjectAltName")
    text = ""
    for path, pem in certificates.read_all(system):
        text += f"{path}\n{certificates.describe(pem, *options)}\n"
    archive.add_text("certificates.txt", text)


def _add_unit_properties(system: System, archive: DiagnosticArchive) -> None:
    if unit_names := systemd.names(system):
        archive.add_output("systemd/properties", ["systemctl", "--no-pager", "show", *unit_names, FIRST_BOOT_UNIT])


def _add_journals(system: System, archive: DiagnosticArchive) -> None:
    journalctl = ["journalctl", "--no-pager", "--quiet", "--utc", "--output=short-iso"]
    last_lines = [*journalctl, f"--lines={_MAX_JOURNAL_LINES}"]
    for unit in (*systemd.names(system), FIRST_BOOT_UNIT, "cloud-final.service", "systemd-networkd.service"):
        archive.add_output(f"journal/{unit}", [*last_lines, f"--unit={unit}"])
    archive.add_output("journal/kernel", [*last_lines, "--dmesg"])
    archive.add_output("journal/warnings", [*last_lines, "--priority=warning"])
    archive.add_output("journal/last", last_lines)
    archive.add_output("journal/boots", [*journalctl, "--list-boots"])


def _add_commands(system: System, archive: DiagnosticArchive) -> None:
    for name, (program, *arguments) in COMMANDS.items():
        if not program.startswith(_BIN):
            archive.add_output(name, [program, *arguments])
        elif system.exists(program):  # depends on the machine's role
            archive.add_output(name, [str(system.path(program)), *arguments])


def _add_versions(system: System, archive: DiagnosticArchive) -> None:
    commands = []
    for name, arguments in VERSIONS.items():
        if system.exists(f"{_BIN}/{name}"):
            commands.append([str(system.path(f"{_BIN}/{name}")), *arguments])
    text = ""
    for command in (*commands, *SYSTEM_VERSIONS):
        result = run(command, errors=True, limit=1 << 16)
        text += f"{' '.join(command)}\n{result.error or result.text.strip()}\n\n"
    archive.add_text("versions.txt", text)
