"""An NFS server on the lab's network: Debian's NFS-Ganesha, which keeps its files in memory."""

from nodebake.builder.lab.host import Argument, wait
from tests.lab.harness import rootfs
from tests.lab.harness.lab import Lab

_CONFIGURATION = """
NFS_CORE_PARAM {
    Protocols = 4; Bind_addr = 0.0.0.0; Enable_UDP = false; Enable_RQUOTA = false; Enable_NLM = false;
    allow_set_io_flusher_fail = true;
}
NFSV4 { Graceless = true; Only_Numeric_Owners = true; RecoveryRoot = /run; }
NFS_KRB5 { Active_krb5 = false; }
MEM { Inode_Size = 65536; }
EXPORT {
    Export_Id = 1; Path = /data; Pseudo = /data; Access_Type = RW; Squash = None; SecType = sys;
    FSAL { Name = MEM; }
}
"""
# $1 is the server's root file system, and $2 its configuration. The mounts end with the lab.
_START = """
mount -t proc proc "$1/proc"
mount --rbind /dev "$1/dev"
mount -t tmpfs tmpfs "$1/run"
echo "$2" >"$1/run/ganesha.conf"
exec chroot "$1" ganesha.nfsd -F -x -L STDERR -f /run/ganesha.conf -p /run/ganesha.pid
"""


def serve(lab: Lab) -> dict[str, str]:
    """Export an empty folder until the lab ends. Return the field `nfs` of a pod's volume."""
    command: list[Argument] = ["sh", "-ec", _START, "nfs", rootfs.obtain(rootfs.NFS_SERVER), _CONFIGURATION]
    log = lab.folder / "nfs.log"
    with log.open("wb") as output:
        process = lab.namespaces.start(command, stdout=output)

    def has_started() -> bool:
        assert process.poll() is None, log.read_text()
        return "NFS SERVER INITIALIZED" in log.read_text()

    wait(has_started, 120, "the NFS server has started")
    return {"server": str(next(iter(lab.switch.addresses.values()))), "path": "/data"}
