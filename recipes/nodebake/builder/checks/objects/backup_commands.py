"""Refuse the backup commands that the cluster would ignore."""

from collections.abc import Iterator, Sequence

from nodebake.builder.checks.objects import workload_claims
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.backups import claims

_REMOVE = "or remove both annotations: a local volume needs no command (recipes/docs/back-up.md)"


def errors(manifests: Sequence[Manifest]) -> Iterator[BakeError]:
    """Yield an error for each unusable command in objects that the API server has accepted."""
    built_in = [item for item in manifests if kinds.group_kind(item.content)[0] in operator_objects.OWN_GROUPS]
    pods = [(manifest, workload_claims.pod(manifest.content) or {}) for manifest in built_in]
    in_pods = {claims.annotations_of(pod).get(claims.COMMAND) for _, pod in pods}
    for manifest, pod in pods:
        problem = f"cannot use the backup command of {kinds.title(manifest.content)}"
        outer_command = claims.annotations_of(manifest.content).get(claims.COMMAND)
        if fault := claims.command_fault(pod):
            yield BakeError(f"{problem}: {fault}", where=manifest.where, remedy=f"Correct the pod, {_REMOVE}")
        elif outer_command and outer_command not in in_pods:  # some charts put the same annotations on every object
            remedy = f"Move {claims.COMMAND} and {claims.PATH} to spec.template.metadata of the workload, {_REMOVE}"
            yield BakeError(f"{problem}: only a pod's annotations count", where=manifest.where, remedy=remedy)
