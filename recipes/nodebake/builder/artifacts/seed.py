"""Build the seed ISO of a machine: the documents that cloud-init reads (NoCloud data source), and the node tarball.

The YAML documents are dumped from plain data, so every value in them is quoted correctly. user-data holds no secret,
because cloud-init keeps copies of user-data that every user of the machine can read.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Executor
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

from nodebake.builder.credentials import passphrases, recovery
from nodebake.builder.credentials.store import Life, Secrets, sign_manifest
from nodebake.builder.formats import archive, iso_layout
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Cluster, Node, User
from nodebake.builder.render import overlays
from nodebake.builder.render.network import configuration
from nodebake.builder.util import assembly, portable_yaml, quoting
from nodebake.protocol import os_image
from nodebake.protocol.artifacts.installer_settings import DiskRule, Neighbours, Settings, needed_memory_mib
from nodebake.protocol.artifacts.manifest import FILE_NAME, Manifest, ManifestKind, Part
from nodebake.protocol.artifacts.media import ENCRYPTED_TARBALL, GRUB_VARIABLES, TARBALL
from nodebake.protocol.artifacts.payload import VOLUME_ARCHIVE
from nodebake.protocol.machine import data_disks, kernel_memory, netplan

Content = bytes | Path | archive.Contents  # of a file in an ISO

LABEL = "cidata"  # cloud-init finds the seed ISO by this volume label
PAYLOAD_LABEL = "nodebake"  # first boot finds a payload volume by this label
FIRST_BOOT = "opt/nodebake/first-boot"  # path in the overlay "common"
_PROGRAM = "/var/lib/nodebake/first-boot"
_UNIT = "nodebake-first-boot.service"
_WANTS = "/etc/systemd/system/multi-user.target.wants"
# cloud-init marks a module as done before the module runs, so a power cut can keep the mark and lose the module's work.
# This script runs at every boot. It removes all marks until this seed's runcmd has enabled first boot.
# A power cut can also leave the network configuration empty. cloud-init writes it only for a new instance, and before
# this script runs. So the script deletes the instance ID, and reboots.
_NETWORK_FOLDERS = "/etc/netplan /etc/systemd/network /etc/network/interfaces.d"  # one for each of Debian's renderers
# These files would stay empty, because their writers keep a file that exists. For systemd, an empty unit is masked.
_WRITTEN_ONCE = f"/etc/ssh/ssh_host_* /etc/iscsi/initiatorname.iscsi /etc/systemd/system/{_UNIT}"
_REPEAT_AFTER_POWER_CUT = f"""\
cd /var/lib/cloud/instance/sem || exit 0
test -e config_scripts_user && test -e {_WANTS}/{_UNIT} && exit 0
rm -f config_*
if find {_WRITTEN_ONCE} -type f -empty -print -delete 2>&- | grep -q .; then systemctl daemon-reload; fi
if find {_NETWORK_FOLDERS} -name '*cloud-init*' -type f -empty -print -delete 2>&- | grep -q .; then
  echo "nodebake: the network configuration is empty after a power cut; rebooting to write it again"
  rm -f /var/lib/cloud/data/instance-id
  sync
  systemctl --no-block reboot
fi
"""


def user_data(cluster: Cluster) -> bytes:
    """Return the #cloud-config document: users, SSH, time servers, and first boot as a systemd unit.

    All machines get the same document, so a build renders it and searches it for secrets only once. The host name is in
    meta-data.
    """
    return _user_data(cluster.users, cluster.ntp, cluster.bake_ssh_host_keys)


@cache
def _user_data(users: tuple[User, ...], ntp: tuple[str, ...], bake_ssh_host_keys: bool) -> bytes:
    units = "/etc/systemd/system"
    files = [
        {"path": _PROGRAM, "permissions": "0755", "content": _common_overlay(FIRST_BOOT)},
        {"path": f"{units}/{_UNIT}", "permissions": "0644", "content": _common_overlay(f"{units}/{_UNIT}")},
    ]
    commands = [
        ["sync"],  # an enabled unit proves that all of cloud-init's files are on the disk
        ["systemctl", "enable", "--no-reload", _UNIT],  # systemd loads a new unit when the unit is started
        ["sync", _WANTS],
        # cloud-init marks runcmd as done before the commands run, and does not repeat them after a power cut. So a unit
        # does the work: systemd starts it again at every boot until it has succeeded.
        ["systemctl", "start", "--no-block", _UNIT],
    ]
    if ntp:
        # Do not use cloud-init's ntp module: without an NTP client it calls apt, and then waits for a network.
        text = f"[Time]\nNTP={' '.join(map(quoting.word, ntp))}\nFallbackNTP=\n"
        # The name sorts before 10-nodebake.conf, so that an update replaces these servers.
        files.append({"path": "/etc/systemd/timesyncd.conf.d/07-cluster.conf", "permissions": "0644", "content": text})
        commands.insert(0, ["systemctl", "try-restart", "systemd-timesyncd.service"])
    config: dict[str, Any] = {
        "bootcmd": [["sh", "-c", _REPEAT_AFTER_POWER_CUT]],
        "preserve_hostname": False,
        "manage_etc_hosts": "localhost",  # resolves its own name without DNS; other machines are contacted by address
        "locale": "false",  # a text, because Debian 12's cloud-init accepts no boolean here
        "users": [
            {
                "name": user.name,
                "gecos": "administrator",
                "shell": "/bin/bash",
                # useradd would refuse an existing group, such as Ubuntu's admin. cloud-init creates missing `groups`.
                "groups": user.name,
                "primary_group": user.name,
                "lock_passwd": True,  # first boot sets the password, from the node files
                "sudo": "ALL=(ALL) NOPASSWD:ALL",
                # cloud-init's schema refuses an empty list.
                **({"ssh_authorized_keys": list(user.ssh_authorized_keys)} if user.ssh_authorized_keys else {}),
            }
            for user in users
        ],
        "disable_root": True,
        "ssh_pwauth": False,
        # cloud-init deletes host keys that came with the OS image, generates new ones and prints the public keys on the
        # console. With `sshHostKeys: baked` the host keys come with the node tarball instead, and must not be deleted.
        "ssh_deletekeys": not bake_ssh_host_keys,
        "ssh_genkeytypes": ["ed25519"],
        "ssh": {"emit_keys_to_console": True},
        "package_update": False,
        "package_upgrade": False,
        "apt": {"preserve_sources_list": True},
        "write_files": files,
        "runcmd": commands,
    }
    return b"#cloud-config\n" + portable_yaml.document(config)


@cache  # every seed has the same files
def _common_overlay(path: str) -> str:
    return (overlays.OVERLAYS / "common" / path.lstrip("/")).read_text(encoding="utf-8")


def meta_data(node: Node, digest: str) -> bytes:
    """Return the meta-data document.

    Args:
        digest: SHA-256 (hex) over the artifact. It is part of the instance ID, so cloud-init treats a machine with a
            new artifact as a new instance.
    """
    return portable_yaml.document({"instance-id": f"{node.name}-{digest[:16]}", "local-hostname": node.name})


def network_config(cluster: Cluster, node: Node) -> bytes:
    """Return cloud-init's network configuration (version 2)."""
    return portable_yaml.document(configuration(cluster, node))


def documents(
    cluster: Cluster, node: Node, secrets: Secrets, *, sha256: str, boot: Sequence[Part] = (), disk_gib: int = 0
) -> dict[str, bytes]:
    """Return the documents of a seed and its signed manifest: name -> content.

    Args:
        sha256: SHA-256 (hex) of the packed node files. It changes with every file in the tarball.
        boot: The boot files. Empty if the cluster has no operating system image.
        disk_gib: The least size of the disk that the installer accepts.
    """
    user = user_data(cluster)
    network = network_config(cluster, node)
    files = {
        "user-data": user,
        "meta-data": meta_data(node, hashlib.sha256(sha256.encode() + user + network).hexdigest()),
        "network-config": network,
        "first-boot": _common_overlay(FIRST_BOOT).encode(),
    }
    fields = {"node-files": sha256, "media": node.media, **_validity(node, secrets.life(node.name))}
    if boot:
        settings = installer_settings(cluster, node, secrets)._replace(disk_gib=disk_gib)
        fields["installer"] = settings.to_json()
        arguments = kernel_memory.without_reservations(node.kernel_args)
        files[GRUB_VARIABLES] = os_image.environment_block({"marker": settings.marker, "args": arguments})
    parts = [_part(name, data) for name, data in files.items()]
    manifest = Manifest(ManifestKind.SEED, secrets.cluster_id, fields, [*parts, *boot])
    return {**files, FILE_NAME: sign_manifest(secrets, manifest)}


def installer_settings(cluster: Cluster, node: Node, secrets: Secrets) -> Settings:
    """Return the installer's settings for a machine's seed."""
    disks = node.system.disks if node.system else ()
    return Settings(
        name=node.name,
        arch=node.arch,
        marker=os_image.machine_marker(secrets.cluster_id, node.name),
        expires=node.role not in ("control-plane", "etcd", "worker"),
        rule=node.install_disk or DiskRule(),
        data_disks={
            disk.device: data_disks.label(disk.mount_point, disk.filesystem, secrets.cluster_id, node.name)
            for disk in disks
        },
        network=configuration(cluster, node),
        ntp=cluster.ntp,
        memory_mib=needed_memory_mib(node.role),
        recovery_recipient=recovery.recipient(secrets.recovery_identity) if cluster.disk_encryption else None,
        kernel_args=node.kernel_args,
        is_worker=node.role == "worker",
        addresses=_addresses(node),
        neighbours=_neighbours(cluster, node),
    )


def _addresses(node: Node) -> dict[str, list[str]]:
    addresses = {node.network.device: list(map(str, node.interface_addresses))}
    for extra in node.extra_networks:
        addresses.setdefault(extra.device, []).extend(map(str, extra.addresses))
    return addresses


def _neighbours(cluster: Cluster, node: Node) -> Neighbours:
    control_planes = [str(plane.address) for plane in cluster.control_planes]
    neighbours = Neighbours(str(node.network.gateway or ""), control_planes)
    if node.role != overlays.vip_role(cluster):
        return neighbours
    holders = [str(holder.address) for holder in cluster.with_role(node.role) if holder.name != node.name]
    return neighbours._replace(virtual_ip=str(cluster.vip), holders=holders)


@lru_cache(maxsize=8)  # the two largest documents are the same in every seed
def _part(name: str, data: bytes) -> Part:
    return Blob.of(name, data).part


def _validity(node: Node, life: Life) -> dict[str, str]:
    """Return the machine and the time for which a seed is valid. Times are in seconds since 1970."""
    macs = [link.mac for link in node.network.links]
    macs += map(netplan.renamed_mac, netplan.devices(node.network.netplan).values())
    return {
        "macs": " ".join(mac for mac in dict.fromkeys(macs) if mac),
        "serial": node.serial or "",
        "from": f"{life.generated.timestamp():.0f}",
        "until": f"{life.install_by.timestamp():.0f}",
    }


def write(
    contents: Mapping[str, Content], tarball: Content, target: Path, *, mtime: int, hashers: Executor | None = None
) -> Path:
    """Write the seed ISO, with mode 0600 because the tarball in it is secret.

    The tarball is never read into memory as a whole, and may be larger than 4 GiB. The ISO is not yet synced to the
    disk, see atomic.pending_syncs().

    Args:
        contents: File name -> content, from documents(). A bootable ISO also has the boot files.
        mtime: Seconds since 1970.
        hashers: See assembly.write().
    """
    return write_iso({**contents, TARBALL: tarball}, target, label=LABEL, mtime=mtime, hashers=hashers)


def encrypted_files(node: Node, secrets: Secrets, thin: bytes, payload: Sequence[Blob] = ()) -> dict[str, Content]:
    """Return the files that a seed with a passphrase has in place of node.tar.

    Args:
        thin: The thin node tarball.
        payload: Empty for thin media. A payload has no secret, and is not encrypted.
    """
    encrypted = passphrases.encrypt(thin, secrets.iso_passphrases[node.name], secrets.serial_seed)
    files: dict[str, Content] = {ENCRYPTED_TARBALL: encrypted}
    if payload:
        files[VOLUME_ARCHIVE] = _volume(payload, secrets)
    return files


def write_payloads(blobs: Iterable[Blob], target: Path, secrets: Secrets, *, mtime: int) -> Path:
    """Write the payload volume, an ISO that machines with thin media share. `mtime` is in seconds since 1970."""
    return write_iso({VOLUME_ARCHIVE: _volume(blobs, secrets)}, target, label=PAYLOAD_LABEL, mtime=mtime)


def _volume(blobs: Iterable[Blob], secrets: Secrets) -> archive.Contents:
    distinct = {blob.part: blob for blob in blobs}  # roles share layers
    manifest = Manifest(ManifestKind.VOLUME, secrets.cluster_id, {}, list(distinct))
    return archive.Contents(sign_manifest(secrets, manifest), list(distinct.values()))


def write_iso(
    contents: Mapping[str, Content], target: Path, *, label: str, mtime: int, hashers: Executor | None = None
) -> Path:
    """Write an ISO 9660 volume (interchange level 3, Joliet, Rock Ridge). The same files always give the same bytes.

    A volume with the file iso.EFI_IMAGE boots with UEFI, both as a CD and as a USB stick.

    Args:
        contents: Path in the volume -> content. Copied files and archives come last in the volume.
        label: The volume label.
        mtime: Seconds since 1970.
        hashers: See assembly.write().
    """
    ordered = sorted(contents.items(), key=lambda item: (not isinstance(item[1], bytes), item[0]))
    files = {name: _pieces(content) for name, content in ordered}
    members = tuple(
        iso_layout.Member(name, assembly.size_of(pieces), is_program=name == "first-boot")
        for name, pieces in files.items()
    )
    layout = iso_layout.lay_out(members, label=label, mtime=mtime)
    assembly.write(layout.filled(files), target, hashers)
    return target


def _pieces(content: Content) -> list[assembly.Piece]:
    if isinstance(content, archive.Contents):
        return list(content.pieces())
    return [content if isinstance(content, bytes) else assembly.Extent(content, 0, content.stat().st_size)]
