"""Install an empty server over the network: the firmware's PXE, Debian's iPXE, and boot.iso from nginx."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.lab import host
from tests.lab.harness import rootfs
from tests.lab.harness.lab import Lab, running
from tests.lab.harness.scenario import Baker
from tests.lab.harness.server import FAILURES, alone

pytestmark = pytest.mark.vm
IPXE = replace(rootfs.FIRMWARE["amd64"], packages=("ipxe",))
# In QEMU's user network, which has DHCP and TFTP, this address is the lab's loopback interface.
AUTOEXEC = "#!ipxe\ndhcp\nchain http://10.0.2.2/boot-amd64/boot.ipxe\n"
NGINX = """\
daemon off;
user root;
pid nginx.pid;
error_log error.log;
events {}
http {
    access_log off;
    sendfile on;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    server { listen 127.0.0.1:80; root .; }
}
"""


def serve(lab: Lab, folder: Path) -> None:
    """Serve the boot media by HTTP until the lab ends, and put iPXE into the folder for TFTP."""
    shutil.copytree(lab.build / "boot-amd64", folder / "boot-amd64")
    shutil.copy(rootfs.obtain(IPXE) / "usr/lib/ipxe/snponly.efi", folder)
    (folder / "autoexec.ipxe").write_text(AUTOEXEC)
    (folder / "nginx.conf").write_text(NGINX)
    host.run(["sh", "-c", 'cd "$0" && apt-get -qq download nginx && dpkg-deb -x nginx_*.deb .', folder], timeout=120)
    lab.namespaces.start([folder / "usr/sbin/nginx", "-e", "error.log", "-p", folder, "-c", "nginx.conf"])


def test_ipxe_installs_a_server_and_then_starts_its_disk(bake: Baker, tmp_path: Path) -> None:
    bake.write("worker", "media: {type: thin}", 'operatingSystem: {kernelArgs: ["console=ttyS1,115200"]}')
    bake.run("worker", "boot")
    failures = (*FAILURES, "Nodebake: cannot", "ipxe.org/")  # each error of iPXE has a link
    with alone(bake.project) as server:
        serve(running[-1], tmp_path / "served")
        server.secure_boot = False  # Debian's iPXE is not signed
        server.extra_arguments = ["-netdev", f"user,id=pxe,ipv6=off,tftp={tmp_path}/served,bootfile=snponly.efi"]
        server.extra_arguments += ["-device", "virtio-net-pci,netdev=pxe,romfile=,bootindex=0"]
        server.power_on()
        for text in (
            "Booting from SAN device",
            "loading the installer",
            "step 1 of 5",
            "step 5 of 5",
            "Booting from SAN device",  # the network stays first in the boot order
            "Start this machine from its disk",
            "first-boot: fetching layers/debian-",
        ):
            server.expect(text, failures=failures)
