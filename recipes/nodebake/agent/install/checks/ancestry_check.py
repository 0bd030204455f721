"""Refuse an ISO or a tarball of `nodebake apply` that would take the cluster or the machine off its line."""

from __future__ import annotations

from nodebake.protocol import paths
from nodebake.protocol.updates import ancestry
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation_record import GenerationRecord

from ...host import generations
from ...host.system import System
from .. import generation_record


def check(system: System, node_files: System, *, is_dry_run: bool) -> bool:
    """Judge the generation of an artifact. A dry run of `nodebake apply` prints the changes, and needs no typed ID.

    Returns:
        Whether a rollback may return to the installed files. It must not if the cluster refuses them.

    Raises:
        InstallError: The machine must not install the artifact.
    """
    if system.exists(paths.INSTALLED):
        generations.check(system)
    offered = Head.from_files(lambda path: node_files.read(path, ancestry.MAX_BYTES))
    if offered is None:
        return True
    cluster = generation_record.find_newest(system, node_files)
    # A machine that has never been part of a cluster may change to any build, such as that of the other machines.
    highest = generations.highest(system) if cluster or system.exists(paths.INSTALLED) else None
    newest = cluster.advance(highest) if cluster else highest
    needed_id = ancestry.id_to_type(offered, newest)
    typed_id = needed_id if is_dry_run else system.text(paths.TYPED_ID) or ""
    if error := ancestry.artifact_refusal(offered, cluster, highest, typed_id):
        raise error
    if is_dry_run:
        for line in ancestry.describe(offered, newest, generations.of_node_files(system)):
            print(line)
    elif newest and needed_id:
        generations.remember(system, GenerationRecord(newest.merge(offered)))
    return highest is None or ancestry.refusal(highest, cluster) is None
