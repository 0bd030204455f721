"""Let the real API server and Helm judge extraObjects and helmCharts, and find the images of the charts."""

import re
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

from nodebake.builder import addons
from nodebake.builder.artifacts.node import any_images
from nodebake.builder.checks.objects import (
    backup_annotations,
    backup_commands,
    controller_images,
    effect,
    lost_secrets,
    names,
    prerequisites,
    unprotected,
)
from nodebake.builder.checks.trial_install import (
    abandoned_claims,
    chart_images,
    chart_values,
    definitions,
    installation,
    refusals,
    removed_releases,
    upgrades,
)
from nodebake.builder.checks.trial_install.api_server import ApiServer
from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.checks.trial_install.notes import Notes
from nodebake.builder.checks.trial_install.redactor import Redactor
from nodebake.builder.checks.trial_install.selection import Selection
from nodebake.builder.clusterfile import fields
from nodebake.builder.formats.helm import ChartInputs, Forms
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster, HelmChart
from nodebake.builder.model.files import NamedImage
from nodebake.builder.render import admission, kinds, monitoring, node_ports, objects, operator_objects
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError, BakeErrors, Location, printable
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_DATA_HOOKS: Final = "dataHooks"  # for accept=


class Materials(NamedTuple):
    """The inputs of check().

    Attributes:
        programs: Name -> file for the build host's architecture. The files need not be executable.
        definitions: Component of an add-on -> its CustomResourceDefinitions.
        charts: By NAMESPACE/NAME of the release.
        previous: The releases and extraObjects of earlier generations, from which to try an upgrade.
        notes: Must come from a check with the same programs, code and settings of the API server.
    """

    programs: Mapping[str, Path]
    definitions: Mapping[str, Sequence[Object]]
    charts: Mapping[str, ChartInputs]
    previous: Forms
    notes: Notes


class Examination(NamedTuple):
    """The result of check().

    Attributes:
        images: NAMESPACE/NAME of each release -> its images.
        warnings: About the charts and about extraObjects, each with place and remedy.
        crds: NAMESPACE/NAME of each release -> the objects of its crds/ that control planes apply.
        controllers: The names of the controllers that may start images of their own choice.
    """

    images: dict[str, list[NamedImage]]
    warnings: list[BakeWarning]
    crds: Mapping[str, Sequence[Object]] = {}
    controllers: Sequence[str] = ()

    @classmethod
    def from_json(cls, row: Sequence[Any]) -> Examination:
        """Return the result that json.dumps() has written as a list."""
        releases, warnings, *others = row
        images = {title: [NamedImage(*image) for image in rows] for title, rows in releases.items()}
        return cls(images, list(map(BakeWarning.from_json, warnings)), *others)

    def describe_images(self) -> str:
        lines = []
        for release, images in self.images.items():
            lines.append(f"Images of the release {release}: {len(images)}")
            lines += [f"  {image.name} ({image.note}) in {image.place}" for image in images]
        return printable("\n".join(lines))


def check(cluster: Cluster, materials: Materials, host: BuildHost) -> Examination:
    """Install the objects and charts into an empty API server, and try the upgrades from their earlier forms.

    The notes stand in for the parts that no change can affect. They get the results of this check.

    Raises:
        BakeErrors: One error for each mistake, with its file and line, or its release and template.
        BakeError: A program does not work on this host.
    """
    applied, _ = operator_objects.read(cluster.extra_objects)
    own = _own_objects(cluster, materials, applied)
    redactor = Redactor()
    redactor.allow(" ".join(map(str, _operators_files(cluster))))
    notes = materials.notes
    with redactor.errors(), host.cache.temporary_folder() as folder, ExitStack() as stack:
        for name, file in materials.programs.items():
            shutil.copyfile(file, folder / name).chmod(0o700)
        server = ApiServer(cluster, folder, stack)
        releases = [
            Release(server, chart, materials.charts[chart.title], redactor, notes) for chart in cluster.helm_charts
        ]
        crds = {release.chart.title: definitions.read(release) for release in releases}
        applied += definitions.merge([*own, *applied], crds)
        manifests = operator_objects.last_copies([*own, *applied])
        operator_objects.check_size_of_record(applied)
        for release in releases:
            release.check_values()
        chart_images.render(releases, manifests)
        selection = Selection(manifests, releases, materials.previous, notes)
        removed = removed_releases.render(server, cluster, selection, materials.previous, redactor, notes)
        outcome = installation.install(server, selection.manifests, releases)
        outcome.upgraded = {release: release.objects_of_upgrade() for release in outcome.rendered}
        is_foreseen = selection.has_foreseen(outcome)
        if notes.earlier and not is_foreseen:
            stack.close()
            notes.forget()
            return check(cluster, materials, host)
        examination = _examine(server, cluster, own, applied, outcome, host.accepted, redactor)
        rendered = list(chain(*outcome.rendered.values()))
        violation = partial(installation.pod_security_violation, server, cluster)
        examination.warnings.extend(effect.warnings(cluster, rendered, selection.noting(violation, outcome)))
        examination.warnings.extend(unprotected.warnings(cluster, rendered))
        versions = {release.chart.title: release.skeleton.version for release in releases}
        controllers = controller_images.find([*operator_objects.last_copies(applied), *rendered], versions)
        controllers = {redactor.text(name): place for name, place in controllers.items()}
        examination.warnings.extend(controller_images.unproven(cluster, controllers, host.choices))
        examination.warnings.extend(abandoned_claims.warnings(selection, materials.previous, removed))
        present = [manifest.content for manifest in (*manifests, *rendered)]
        examination.warnings.extend(lost_secrets.warnings(examination.warnings, materials.previous, present))
        examination.warnings.extend(upgrades.warnings(server, cluster, selection, outcome, redactor))
        selection.note_passed(outcome)
        if not is_foreseen:
            notes.forget()
    return examination._replace(
        warnings=list(map(redactor.warning, examination.warnings)),
        crds={title: operator_objects.contents(items) for title, items in crds.items()},
        controllers=list(controllers),
    )


def _operators_files(cluster: Cluster) -> list[Path]:
    """Return the files that messages name as places. A random name in a release may resemble a part of their paths."""
    of_charts = [file for chart in cluster.helm_charts for file in (chart.where.file, *chart.values_files)]
    return [*of_charts, *(manifest.path for manifest in cluster.extra_objects)]


def _own_objects(cluster: Cluster, materials: Materials, applied: Sequence[Manifest]) -> list[Manifest]:
    """Return Nodebake's objects, which the operator's may use or collide with. Those about machines are left out."""
    view = replace(cluster.payload_view, storage_classes=cluster.storage_classes)
    items = objects.other_objects(view, any_images())
    others = [*items, *(manifest.content for manifest in applied)]
    items += addons.objects(addons.Inputs(view, any_images(), materials.definitions, b"", b""), others)
    items += monitoring.objects(view, b"", [*items, *others])
    items = [item for item in items if kinds.group_kind(item)[0] != admission.GROUP]
    items += admission.from_files(cluster.kubernetes)
    items += node_ports.policy(cluster)
    places = {
        kinds.title(item): f"the add-on {addon.key}"
        for addon in addons.ALL
        for item in materials.definitions.get(addon.component, ())
    }
    return [Manifest(item, places.get(kinds.title(item)) or Location(cluster.file)) for item in items]


def _examine(
    server: ApiServer,
    cluster: Cluster,
    own: Sequence[Manifest],
    applied: list[Manifest],
    outcome: installation.Outcome,
    accepted: Collection[str],
    redactor: Redactor,
) -> Examination:
    """Report the outcome of an installation, together with the mistakes that neither the server nor Helm notices."""
    rendered = [manifest for manifests in outcome.rendered.values() for manifest in manifests]
    defined = [manifest for manifest in (*own, *applied) if kinds.is_definition(manifest.content)]
    everything = [*applied, *rendered]
    errors = [*outcome.errors, *_shared_objects(applied, rendered)]
    errors += definitions.template_conflicts([*own, *applied], list(chain(rendered, *outcome.upgraded.values())))
    if not outcome.errors and not outcome.refusals:  # the check relies on valid objects
        errors += backup_annotations.errors(everything)
        errors += backup_commands.errors(everything)
    images = {}
    warnings = []

    def reject(subject: str, error: BakeError) -> None:
        """Report an error that a running cluster, with its controllers and earlier objects, may not have."""
        warning = BakeWarning(Kind.REJECTED, error.problem, subject)
        if redactor.warning(warning).name in accepted:
            warnings.append(warning)
        else:
            remedy = f"{error.remedy}\n  -> If this works in the running cluster, add accept={warning.name}"
            errors.append(BakeError(error.problem, where=error.where, remedy=remedy))

    for release, manifests in outcome.rendered.items():
        chart = release.chart
        upgraded = outcome.upgraded[release]
        titles = {kinds.title(manifest.content) for manifest in manifests}
        added = [manifest for manifest in upgraded if kinds.title(manifest.content) not in titles]
        outcome.refusals += installation.judge(server, [] if release.is_reused else added, keep=False)
        images[chart.title] = chart_images.find(cluster, release)
        errors += chart_images.unlisted(cluster, release, [*manifests, *upgraded])
        errors += _invalid_images(chart, images[chart.title])
        has_refusals = any(manifest.release == chart.title for manifest, _ in outcome.refusals)
        errors += _duplicate_addons(cluster, chart, applied, manifests)
        for error in _release_errors(cluster, release, [*everything, *defined], has_refusals=has_refusals):
            reject(chart.title, error)
        if _DATA_HOOKS not in accepted:
            errors += _data_hooks([*manifests, *upgraded])
        if release.has_remote_schema:
            text = f"cannot check the values of the release {chart.title}: its schema refers to a URL or file"
            warnings.append(BakeWarning(Kind.SKIPPED_CHECK, text, chart.title))
    webhooks = [item.content for item in everything if item.content["kind"] == "MutatingWebhookConfiguration"]
    mutated = set(map(str, kinds.values_at(webhooks, ("webhooks", "rules", "apiGroups")))) - operator_objects.OWN_GROUPS
    for manifest, status in outcome.refusals:
        error = refusals.error(server, manifest, status)
        if status.get("reason") == "Invalid" and kinds.group_kind(manifest.content)[0] in mutated:
            text = f"{error.where}: {error.problem}. Correct the object, unless a webhook completes it"
            warnings.append(BakeWarning(Kind.REJECTED, text, manifest.content["kind"]))
        elif status.get("reason") in ("Invalid", "Forbidden"):  # unlike wrong types, which break the later checks
            reject(kinds.title(manifest.content).replace(" ", "/"), error)
        else:
            errors.append(error)
    try:
        if not outcome.errors:  # a chart that Helm cannot render may have any namespace and definition
            for title, error in prerequisites.release_errors(cluster, [*everything, *defined]):
                reject(title, error)
            warnings += prerequisites.check(cluster, [*rendered, *defined])
    except BakeErrors as missing:
        errors += missing.errors
    if errors:
        raise BakeErrors(list({str(error): error for error in errors}.values()))
    warnings += names.warnings(own, everything)
    warnings += chart_values.unused(list(outcome.rendered))
    secrets = (
        chart_values.changing_secrets(item, outcome.rendered[item], outcome.upgraded[item]) for item in outcome.rendered
    )
    warnings += effect.as_warnings(cluster, chain(*secrets))
    return Examination(images, warnings)


def _duplicate_addons(
    cluster: Cluster, chart: HelmChart, applied: Sequence[Manifest], rendered: Sequence[Manifest]
) -> Iterator[BakeError]:
    for addon in addons.installed(cluster, [manifest.content for manifest in applied]):
        if any(addon.is_replaced_by(manifest.content) for manifest in rendered):
            problem = f"cannot install the release {chart.title}: the add-on {addon.key} installs {addon.component} too"
            remedy = f"disable addons.{addon.key} in the cluster file, or remove the chart"
            yield BakeError(problem, where=chart.where, remedy=remedy)


def _release_errors(
    cluster: Cluster, release: Release, manifests: Sequence[Manifest], *, has_refusals: bool
) -> Iterator[BakeError]:
    """Yield the reasons why a rendered release cannot be installed, except those that name one of its objects."""
    chart = release.chart
    everything = [manifest.content for manifest in manifests]
    others = [manifest.content for manifest in manifests if manifest.release != chart.title]
    missing = set(re.findall(r'no matches for kind "(.*?)" in version "(.*?)"', release.failure))
    used = {(item["kind"], item["apiVersion"]) for item in everything}
    if release.record is None:
        is_explained = bool(missing) and missing <= used
    else:  # a control plane tries again until the webhook answers, or a later release has created the namespace
        is_explained = has_refusals or bool(
            re.search('conversion webhook for|namespaces ".*" not found', release.failure)
        )
    if release.failure and not is_explained:
        yield release.error()
    for kind, version in sorted(missing & used):  # a template can forge the failure, with a secret as the kind
        serves = partial(prerequisites.serves, cluster, version, kind)
        if serves(everything) and not serves(others):
            problem = (
                f"cannot install the release {chart.title}: Helm needs the kind {kind} before the chart defines it"
            )
            remedy = f"move each {kind} to extraObjects, or to another release"
            yield BakeError(problem, where=chart.where, remedy=remedy)


def _shared_objects(applied: Sequence[Manifest], rendered: Sequence[Manifest]) -> Iterator[BakeError]:
    """Yield an error if a release has an object of extraObjects or of an earlier release.

    Helm refuses such an object. If the chart's object is a hook, Helm deletes the existing object instead.
    """
    owners = {kinds.stored_title(manifest.content): manifest for manifest in applied}
    for manifest in rendered:
        if kinds.is_definition(manifest.content):  # see definitions.template_conflicts()
            continue
        title = kinds.stored_title(manifest.content)
        if owners.get(title, manifest).release != manifest.release:
            yield BakeError(
                f"cannot install the chart: its {kinds.title(manifest.content)} is also in {owners[title].where}",
                where=manifest.where,
                remedy="remove the other object, or rename or disable the chart's object in the values",
            )
        if not manifest.is_hook:
            owners[title] = manifest


def _data_hooks(manifests: Sequence[Manifest]) -> Iterator[BakeError]:
    """Yield an error for a hook that holds data. Helm deletes hooks despite helm.sh/resource-policy, except CRDs."""
    for manifest in (manifest for manifest in manifests if manifest.is_hook):
        if re.fullmatch("Namespace|PersistentVolume(Claim)?|VolumeSnapshot(Content)?", manifest.content["kind"]):
            yield BakeError(
                f"cannot protect the data of {kinds.title(manifest.content)}: it is a hook, which Helm deletes",
                where=manifest.where,
                remedy="make it a regular object (recipes/docs/helm-releases.md#hooks-with-data). "
                f"If its data is disposable, add accept={_DATA_HOOKS}",
            )


def _invalid_images(chart: HelmChart, images: Sequence[NamedImage]) -> Iterator[BakeError]:
    for image in images:
        try:
            if not image.is_guess and not image.exemption:
                fields.image_name(image.name)
        except fields.Malformed as error:
            problem = f"cannot install the release {chart.title}: {error.problem} ({image.place})"
            remedy = "correct the image in the chart's values, or add it to ignoreImages"
            yield BakeError(problem, where=chart.where, remedy=remedy)
