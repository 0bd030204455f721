"""The real containerd, systemd, udev, sudo and sshd check the operator's files."""

from contextlib import nullcontext

import pytest

from nodebake.builder.checks.machine_files import debian
from nodebake.builder.model.cluster import BackupTarget
from nodebake.builder.render.backup_target import with_mount
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.conftest import REMEMBERED, copy_project
from tests.support import samples
from tests.support.cache import TEST_CACHE
from tests.support.machines.machine_files import copy_overlays, findings, with_files

pytestmark = pytest.mark.built

UNITS = "/etc/systemd/system"
DROP_IN = "/etc/containerd/conf.d/a.toml"
RUNTIME = 'version = 3\n[plugins."io.containerd.cri.v1.runtime"'
VALID = {
    DROP_IN: f'{RUNTIME}.containerd]\ndefault_runtime_name = "gpu"\n',
    "/etc/containerd/conf.d/b.toml": 'version = 2\n[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.gpu]\n'
    'runtime_type = "io.containerd.runc.v2"\n',
    f"{UNITS}/a@.service": "[Unit]\nRequires=iscsid.service\nDocumentation=man:a(1)\n[Service]\nUser=nobody\n"
    "ExecStart=/opt/a %i\nStandardOutput=syslog\nKillMode=none\nPIDFile=/var/run/a.pid\nEnvironment=A=%m%H\n",
    f"{UNITS}/a.timer": "[Timer]\nOnCalendar=daily\n",
    f"{UNITS}/masked.service": "",
    f"{UNITS}/mnt-backups.mount": "[Mount]\nWhat=nfs.test:/a\nWhere=/mnt/backups\nType=nfs\n",
    f"{UNITS}/containerd.service.d/proxy.conf": "[Service]\nEnvironment=HTTPS_PROXY=http://a.test\n",
    f"{UNITS}/iscsid.service.d/nice.conf": "[Service]\nNice=1\n",
    f"{UNITS}/service.d/all.conf": "[Service]\nLimitCORE=0\n",
    f"{UNITS}/user-.slice.d/limit.conf": "[Slice]\nTasksMax=100\n",
    "/etc/udev/rules.d/a.rules": 'KERNEL=="a" GROUP="vendor", RUN+="/opt/a"\n',
    "/etc/udev/rules.d/90-flannel.rules": 'SUBSYSTEM=="net", ACTION=="add", KERNEL=="flannel*", '
    'RUN+="/opt/nodebake/current/bin/ethtool --offload %k tx-checksum-ip-generic off"\n',
    "/etc/sudoers.d/ops": "%ops ALL=(ALL) NOPASSWD: ALL\n",
    "/etc/ssh/sshd_config.d/ssh.conf": "Banner /etc/issue\nRSAAuthentication no\nMatch User a\n  X11Forwarding no\n",
    "/etc/ssh/sshd_config.d/command.conf": "AuthorizedKeysCommand /opt/a\n",
    "/etc/ssh/sshd_config.d/user.conf": "AuthorizedKeysCommandUser nobody\n",
    f"{UNITS}/escape.service": "[Service]\nExecStart=/bin/grep 'a\\.b' /etc/hosts\n",
    "/etc/tmpfiles.d/tmp.conf": "d /run/a 0750 vendor vendor -\nL /opt/%m - - - - /a\nC /etc/b - - - - /usr/share/b\n",
    "/etc/sysusers.d/users.conf": "u vendor -\nm vendor disk\n",
}
# Path, content, line, and a part of the message
MISTAKES = [
    (DROP_IN, "version = 9\n", None, "would not start: expected containerd config version"),
    (DROP_IN, "version = 3\n[debug]\nlevel = 3\n", 3, "would not start: cannot decode TOML integer"),
    (DROP_IN, f'{RUNTIME}]\nenable_selinux = "no"\n', 3, "would not start"),
    (DROP_IN, f"{RUNTIME}]\nenable_selinu = true\n", 3, "ignores the unknown key enable_selinu"),
    (DROP_IN, 'version = 3\n[debug]\nloudness = "a"\n', 3, "ignores the unknown key debug.loudness"),
    (DROP_IN, VALID[DROP_IN], 3, "Add a table for the runtime 'gpu'"),
    (
        DROP_IN,
        'version = 2\n[plugins."io.containerd.grpc.v1.cri".registry.mirrors."a.test"]\nendpoint = ["https://b.test"]\n',
        2,
        "list the mirrors under registries",
    ),
    (DROP_IN, 'disabled_plugins = ["cri"]\n', 1, "The kubelet needs it"),
    (f"{UNITS}/a.service", "[Service]\nType=simple\n", None, "cannot load a.service: Service has no ExecStart"),
    (f"{UNITS}/a.service", "[Service]\nExecStart=bin/a\n", 2, "cannot load a.service: Neither a valid"),
    (f"{UNITS}/a@.service", "[Service\n", 1, "cannot load a@.service: Invalid section header"),
    (f"{UNITS}/a.service", "[Service]\nExecStart=/a\nRestart=often\n", 3, f"[faulty-line:{UNITS}/a.service]"),
    (f"{UNITS}/a.timer", "[Timer]\nOnCalendar=nightly\n", 2, "cannot load a.timer"),
    (f"{UNITS}/mnt-a.mount", "[Mount]\nWhat=/dev/a\nWhere=/mnt/b\n", None, "doesn't match unit name"),
    (f"{UNITS}/containerd.service.d/a.conf", "[Service]\nExecStart=/a\n", None, "more than one ExecStart"),
    (f"{UNITS}/iscsid.service.d/a.conf", "Nice=1\n", 1, "outside of section"),
    (f"{UNITS}/service.d/a.conf", "[Service]\nEnvironment=A=http://a%zb\n", 2, "specifiers"),
    ("/etc/udev/rules.d/a.rules", '\nACTION="add", MODE="0600"\n', 2, "udev rejects this line"),
    ("/etc/sudoers.d/a", "\na ALL=(ALL) NOPASWD: ALL\n", 2, "sudo rejects this line: syntax error"),
    ("/etc/ssh/sshd_config.d/a.conf", "Port 22\nPermitRootLogn no\n", 2, "Bad configuration option"),
    ("/etc/ssh/sshd_config.d/a.conf", "AuthorizedKeysCommand /a\n", None, "sshd rejects this file"),
    ("/etc/tmpfiles.d/a.conf", "d /a\nd /b 0999\n", 2, "Invalid mode"),
    ("/etc/sysusers.d/a.conf", "x a\n", 1, "Unknown command type"),
]


@pytest.fixture(scope="module")
def tools():
    host = BuildHost(build=TEST_CACHE, progress=Lines(), choices=StateFile(REMEMBERED))
    wanted = debian.request(samples.ha())
    with packages.unpacked(wanted.names, wanted.scope, wanted.arch, samples.ha(), host) as folder:
        yield folder


@pytest.fixture
def check(binaries, tools, tmp_path, monkeypatch):
    monkeypatch.setattr(packages, "unpacked", lambda *_: nullcontext(tools))

    def check(files):
        text = with_files(tmp_path, {path: content.encode() for path, content in files.items()})
        return findings(tmp_path, text, binaries / "containerd", with_debian=True)

    return check


def test_valid_files_pass(check):
    assert check(VALID) == []


@pytest.mark.parametrize("source", [{"disk": "/dev/disk/by-label/my-backups"}, {"nfs": "nfs.test:/a"}])
def test_the_mount_unit_of_a_backup_target_passes(check, source):
    [unit] = with_mount(None, BackupTarget("/mnt/backups", **source)).files
    assert check({unit.path: unit.data.decode()}) == []


@pytest.mark.parametrize(("path", "content", "line", "message"), MISTAKES, ids=[item[3] for item in MISTAKES])
def test_a_mistake_has_its_file_and_line(check, tmp_path, path, content, line, message):
    [finding] = check({path: content})
    place = ":".join(map(str, filter(None, [tmp_path / path.rpartition("/")[2], line])))
    assert finding.startswith(f"{place}: ") and message in finding


def test_files_that_were_added_to_overlays_are_checked(check, tmp_path, monkeypatch):
    root = copy_overlays(tmp_path, monkeypatch)
    sources = [root / f"common{UNITS}/a.service.j2", root / "os/etc/ssh/sshd_config.d/a.conf"]
    for source in sources:
        source.parent.mkdir(exist_ok=True)
        source.write_text("[Service]\n")
    assert {finding.partition(":")[0] for finding in check({})} == set(map(str, sources))


@pytest.mark.usefixtures("binaries")
def test_a_faulty_line_stops_the_build_until_it_is_acknowledged(tmp_path):
    project = copy_project(tmp_path)
    file = project.clusters / "c.yaml"
    files = {f"{UNITS}/a.service": b"[Service]\r\nExecStart=/a\r\nRestart=often\r\n"}
    text = with_files(project.clusters, files)
    file.write_text(text)
    project.remember("c")
    for command in ("_files", "validate"):
        assert "a.service:3: systemd rejects" in project.doit(f"cluster={file}", command, fails=True).stdout
    file.write_text(f"{text}acknowledgedWarnings: [faulty-line]\n")
    project.doit(f"cluster={file}", "_files")
