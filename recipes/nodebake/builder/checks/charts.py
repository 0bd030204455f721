"""Render helmCharts with the real Helm, check the objects together with extraObjects, and find their images.

The rendered objects are only examined. They may be secret, and they differ from run to run if a chart generates
passwords. A control plane renders each chart again when it installs the chart.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from nodebake.builder import addons
from nodebake.builder.checks import effect, named_images, prerequisites
from nodebake.builder.clusterfile import fields
from nodebake.builder.formats import helm as helm_inputs
from nodebake.builder.formats import kubeyaml
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster, HelmChart, ManifestFile
from nodebake.builder.model.files import NamedImage
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.sources.components import components_of
from nodebake.builder.util.errors import BakeError, BakeErrors, printable
from nodebake.builder.util.warnings import BakeWarning

_TIMEOUT_S: Final = 300
_DATA_HOOKS: Final = "dataHooks"  # for accept=


class Examination(NamedTuple):
    """The result of check().

    Attributes:
        images: NAMESPACE/NAME of each release -> its images.
        warnings: About the charts and about extraObjects, each with place and remedy.
        manifests: The objects of all charts.
    """

    images: dict[str, list[NamedImage]]
    warnings: list[BakeWarning]
    manifests: list[Manifest]

    def describe_images(self) -> str:
        lines = []
        for release, images in self.images.items():
            lines.append(f"Images of the release {release}: {len(images)}")
            lines += [f"  {image.name} ({image.note}) in {image.place}" for image in images]
        return printable("\n".join(lines))


def check(
    cluster: Cluster, archives: Mapping[HelmChart, Path], helm: Path, scratch: Path, accepted: Collection[str] = ()
) -> Examination:
    """Render and check all charts of a cluster.

    Args:
        cluster: The cluster, whose extraObjects may need the charts' definitions and namespaces, and the reverse.
        archives: The packaged chart or the directory for each entry of helmCharts.
        helm: The program for the build host's architecture. It need not be executable.
        scratch: An empty folder that only this user can read.
        accepted: The values of `accept=`.

    Raises:
        BakeError: Helm cannot render a chart, or the cluster could not install the objects.
    """
    program = Path(shutil.copy(helm, scratch / "helm"))
    program.chmod(0o700)
    own_objects = operator_objects.load(cluster.extra_objects, cluster.kubernetes)
    version = components_of(cluster)["kubernetes"].version
    stable_kinds = operator_objects.stable_kinds(cluster.kubernetes)  # without a cluster, Helm knows no kinds
    rendered: list[Manifest] = []
    images = {}
    for chart in cluster.helm_charts:
        custom_kinds = prerequisites.custom_kinds(cluster, [*own_objects, *(item.content for item in rendered)])
        render = partial(_render, chart, archives[chart], version, stable_kinds | custom_kinds, program, scratch)
        manifests = _read(chart, render(option="--include-crds"), cluster)
        for addon in addons.installed(cluster, own_objects):
            if addon not in addons.installed(cluster, [manifest.content for manifest in manifests]):
                raise BakeError(
                    f"cannot install the release {chart.title}: the add-on {addon.key} installs {addon.component} too",
                    where=chart.where,
                    remedy=f"disable addons.{addon.key} in the cluster file, or remove the chart",
                )
        upgraded = []
        with suppress(BakeError):  # for an upgrade, many charts must look up their passwords in the cluster
            upgraded = _read(chart, render(option="--is-upgrade"), cluster)
        if _DATA_HOOKS not in accepted:
            _refuse_data_hooks([*manifests, *upgraded])
        images[chart.title] = _images(chart, [*manifests, *upgraded], cluster)
        rendered += manifests
    _check_owners(operator_objects.read(cluster.extra_objects, cluster.kubernetes)[0], rendered)
    return Examination(images, [*prerequisites.check(cluster, rendered), *effect.warnings(cluster, rendered)], rendered)


def _check_owners(applied: Sequence[Manifest], rendered: Sequence[Manifest]) -> None:
    """Raise BakeError if a release has an object of extraObjects or of an earlier release.

    Helm refuses such an object. If the chart's object is a hook, Helm deletes the existing object instead.
    """
    owners = {_stored_title(manifest): manifest.where for manifest in applied}
    for manifest in rendered:
        if manifest.content["kind"] == "CustomResourceDefinition":  # those in crds/ belong to no release
            continue
        title = _stored_title(manifest)
        if owners.get(title, manifest.where) != manifest.where:
            raise BakeError(
                f"cannot install the chart: its {kinds.title(manifest.content)} is also in {owners[title]}",
                where=manifest.where,
                remedy="remove the other object, or rename or disable the chart's object in the values",
            )
        if not _is_hook(manifest):
            owners[title] = manifest.where


def _refuse_data_hooks(manifests: Sequence[Manifest]) -> None:
    """Raise BakeError for a hook that holds data. Helm deletes hooks despite helm.sh/resource-policy, except CRDs."""
    for manifest in filter(_is_hook, manifests):
        if re.fullmatch("Namespace|PersistentVolume(Claim)?|VolumeSnapshot(Content)?", manifest.content["kind"]):
            raise BakeError(
                f"cannot protect the data of {kinds.title(manifest.content)}: it is a hook, which Helm deletes",
                where=manifest.where,
                remedy="make it a regular object (recipes/docs/reference/helm-charts.md#hooks-with-data). "
                f"If its data is disposable, add accept={_DATA_HOOKS}",
            )


def _is_hook(manifest: Manifest) -> bool:
    annotations = manifest.content["metadata"].get("annotations")
    return isinstance(annotations, dict) and "helm.sh/hook" in annotations


def _stored_title(manifest: Manifest) -> str:
    return kinds.title(manifest.content).replace(" default/", " ")


def _render(
    chart: HelmChart,
    archive: Path,
    kubernetes: str,
    served_kinds: set[tuple[str, str]],
    helm: Path,
    scratch: Path,
    *,
    option: str,
) -> Path:
    """Return a file with the chart's objects and hooks. Tests are left out, because they are not run."""
    served = {name for version, kind in served_kinds for name in (version, f"{version}/{kind}")}
    (scratch / "chart.tgz").write_bytes(helm_inputs.archive(archive))
    (scratch / "values.yaml").write_text(helm_inputs.values(chart), encoding="utf-8")
    command = [
        str(helm.absolute()),
        "template",
        chart.name,
        "./chart.tgz",
        "--values=values.yaml",
        f"--namespace={chart.namespace}",
        f"--kube-version={kubernetes}",
        option,
        "--skip-tests",
        *(f"--api-versions={name}" for name in sorted(served)),
    ]
    try:
        result = subprocess.run(
            command,
            cwd=scratch,
            env={"HOME": str(scratch.absolute())},
            capture_output=True,
            check=False,
            timeout=_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired:
        problem = f"cannot render the release {chart.title}: Helm did not finish within {_TIMEOUT_S} seconds"
        raise BakeError(problem, where=chart.where, remedy="look for a loop in the chart's templates") from None
    if result.returncode != 0:
        message = re.sub(r"(?ms).*?^Error: |\s*Use --debug flag.*", "", result.stderr.decode(errors="replace")).strip()
        for file in chart.values_files if "failed to parse values.yaml" in message else ():
            kubeyaml.read(file)  # raises the error with the operator's file and line
        raise BakeError(
            f"cannot render the release {chart.title}: {message[:1000]}",
            where=chart.where,
            remedy="correct the values or the chart. `helm template --debug` shows more",
        )
    output = scratch / "rendered.yaml"
    output.write_bytes(result.stdout)
    return output


def _read(chart: HelmChart, file: Path, cluster: Cluster) -> list[Manifest]:
    """Return the valid objects of a rendered chart. Their place is the chart's entry in the cluster file."""
    try:
        manifests, _ = operator_objects.read([ManifestFile(file, chart.namespace)], cluster.kubernetes)
    except BakeErrors as invalid:
        problems = [f"cannot install the release {chart.title}: {error.problem}" for error in invalid.errors]
        remedy = "correct the values or the chart. `helm template` shows the objects"
        raise BakeErrors([BakeError(problem, where=chart.where, remedy=remedy) for problem in problems]) from None
    return [replace(manifest, where=chart.where) for manifest in manifests]


def _images(chart: HelmChart, manifests: Sequence[Manifest], cluster: Cluster) -> list[NamedImage]:
    images = named_images.find([manifest.content for manifest in manifests], cluster, chart.ignored_images)
    for image in images:
        try:
            if not image.is_guess and not image.exemption:
                fields.image_name(image.name)
        except fields.Malformed as error:
            problem = f"cannot install the release {chart.title}: {error.problem} ({image.place})"
            remedy = "correct the image in the chart's values, or add it to ignoreImages"
            raise BakeError(problem, where=chart.where, remedy=remedy) from None
    return images
