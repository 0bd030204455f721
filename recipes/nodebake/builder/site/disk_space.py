"""Calculate the disk space that a machine needs. recipes/docs/sizing.md explains the numbers to operators."""

import math
from functools import cache
from typing import NamedTuple

from nodebake.builder.artifacts import payload
from nodebake.builder.model.cluster import Arch, Node, Role
from nodebake.builder.site.context import Build
from nodebake.protocol import paths
from nodebake.protocol.artifacts import disk_layout
from nodebake.protocol.artifacts.installer_settings import SMALLEST_DISK

_GIB = 1 << 30
_SYSTEM_BYTES = 2 * _GIB  # the agent's reserve of 1 GiB, and an update's operating system and other small parts
_USABLE_SHARE = 0.85  # of a file system. Above that, the kubelet evicts pods


class Need(NamedTuple):
    """The space on a machine's boot disk, in whole GiB.

    Attributes:
        disk: The size with which the machine can take one update after the other.
        update: The free space for an update that replaces all software and images.
    """

    disk: int
    update: int


def need(build: Build, node: Node) -> Need:
    """Return a machine's need. All payloads must be built before."""
    mount_points = frozenset(disk.mount_point for disk in node.system.disks) if node.system else frozenset()
    return _need(build, node.role, node.arch, node.pool, mount_points)


@cache  # thousands of machines have the same need
def _need(build: Build, role: Role, arch: Arch, pool: str, mount_points: frozenset[str]) -> Need:
    cluster = build.cluster
    parts = payload.read(build.paths.payload_record(role, arch), build.host.cache).size
    containerd = 0
    if paths.CONTAINERD_DATA not in mount_points:
        containerd = _containerd_bytes(build, role, arch).get("", 0)
        if pool:  # only control planes carry the images that are limited to pools
            containerd += _containerd_bytes(build, "control-plane", cluster.control_planes[0].arch).get(pool, 0)
    kept = 2 * parts + containerd  # the running generation, and the parts of the previous one
    update = parts + containerd + _SYSTEM_BYTES
    if role == "control-plane":
        update = max(update, 2 * parts + _SYSTEM_BYTES)  # the uploaded bundle beside the content store
        if cluster.fetching:
            kept += parts  # the content store never deletes what came with payloads.iso
    root = (kept + update) / _USABLE_SHARE
    runs_etcd = any(member.role == role for member in cluster.etcd_members)
    if runs_etcd and paths.ETCD_DATA not in mount_points:
        with_share = (kept + update) / (_USABLE_SHARE - disk_layout.ETCD_SHARE)
        root = min(with_share, root + disk_layout.ETCD_MAX_BYTES / _USABLE_SHARE)
    disk = max(disk_layout.ROOT_START + root, SMALLEST_DISK)
    return Need(math.ceil(disk / _GIB), math.ceil(update / _GIB))


def _containerd_bytes(build: Build, role: Role, arch: Arch) -> dict[str, int]:
    [sizes] = payload.read_record(build.paths.payload_record(role, arch), "containerd")
    return dict(sizes)
