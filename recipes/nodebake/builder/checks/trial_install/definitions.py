"""Read the charts' crds/, and check that each CustomResourceDefinition has one owner.

Helm would overwrite the cluster's definitions with crds/ when it installs a release, and never when it upgrades one.
So Helm skips crds/, and control planes apply those objects like extraObjects.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.util import text_files
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.protocol.kubernetes import kubeyaml

_UNREADABLE_REMEDY: Final = "correct the chart. Or set `skipCrds: true`, and add its definitions to extraObjects"


def read(release: Release) -> list[Manifest]:
    """Return the objects in crds/ of a chart and of its enabled subcharts, except those that skipCrds names.

    Raises:
        BakeError: The chart, its values or a file of crds/ is malformed.
    """
    chart = release.chart
    if "*" in chart.skipped_crds:
        return []
    skeleton = release.skeleton
    if not skeleton.files:
        return []
    manifests: list[Manifest] = []
    output = release.template_with_crds()
    for path, content in skeleton.selected(output):
        manifests += _parse(content, f"release {chart.title}, {path}")
    operator_objects.check_shapes(manifests)
    cluster_scoped = kinds.cluster_scoped(manifest.content for manifest in manifests)
    return [
        operator_objects.in_namespace(manifest, chart.namespace, cluster_scoped)
        for manifest in manifests
        if not any(fnmatchcase(manifest.content["metadata"]["name"], pattern) for pattern in chart.skipped_crds)
    ]


def _parse(content: bytes, file: str) -> list[Manifest]:
    try:
        parsed = kubeyaml.parse(text_files.decode(content, Path(file), "this YAML"))
    except kubeyaml.Malformed as error:
        where = f"{file}:{error.line + 1}:{error.column + 1}"
        raise BakeError(f"cannot read this YAML: {error.problem}", where=where, remedy=_UNREADABLE_REMEDY) from error
    return [Manifest(item, f"{file}:{line + 1}") for line, item in parsed.objects]


def merge(applied: Sequence[Manifest], crds: Mapping[str, Sequence[Manifest]]) -> list[Manifest]:
    """Return one copy of each object of crds/ that `applied` lacks.

    Args:
        applied: The objects of Nodebake, of add-ons and of extraObjects.
        crds: NAMESPACE/NAME of each release -> the result of read().

    Raises:
        BakeErrors: Two copies of a definition, or of another object of crds/, differ.
    """
    owners: dict[str, Manifest] = {}
    errors = []
    for manifest in applied:
        title = kinds.stored_title(manifest.content)
        if kinds.is_definition(manifest.content) and _differ(manifest, owners.get(title, manifest)):
            errors.append(_conflict(manifest, owners[title], "remove one of the copies, usually the older one"))
        owners[title] = manifest
    added = []
    for release, manifests in crds.items():
        for manifest in manifests:
            owner = owners.setdefault(kinds.stored_title(manifest.content), manifest)
            if owner is manifest:
                added.append(manifest)
            elif _differ(manifest, owner):
                remedy = (
                    f"keep one copy, usually the newer one. To leave out that of the release {release}, add to its"
                    f" entry in helmCharts: skipCrds: {json.dumps([manifest.content['metadata']['name']])}"
                )
                errors.append(_conflict(manifest, owner, remedy))
    if errors:
        raise BakeErrors(errors)
    return added


def template_conflicts(applied: Sequence[Manifest], rendered: Sequence[Manifest]) -> Iterator[BakeError]:
    """Yield an error for each definition in a chart's templates that has another owner.

    Helm refuses to adopt such a definition, even an equal one. As a hook, the definition replaces the other copy.
    """
    owners: dict[str, Manifest] = {}
    for manifest in (item for item in (*applied, *rendered) if kinds.is_definition(item.content)):
        title = kinds.stored_title(manifest.content)
        owner = owners.setdefault(title, manifest)
        if manifest.release == owner.release:  # one template may render differently in an upgrade
            is_conflict = manifest.where != owner.where and _differ(manifest, owner)
        else:
            is_conflict = not manifest.is_hook or _differ(manifest, owner)
        if is_conflict:
            yield BakeError(
                f"cannot install the chart: its {title} is also in {owner.where}",
                where=manifest.where,
                remedy="disable this template in the values, or remove the other copy. For one in crds/, use skipCrds",
            )


def _differ(first: Manifest, second: Manifest) -> bool:
    return _substance(first.content) != _substance(second.content)


def _substance(item: Object) -> Object:
    return {key: value for key, value in item.items() if key not in ("metadata", "status")}


def _conflict(manifest: Manifest, owner: Manifest, remedy: str) -> BakeError:
    problem = f"cannot apply {kinds.stored_title(manifest.content)}: it differs from the copy in {owner.where}"
    return BakeError(problem, where=manifest.where, remedy=remedy)
