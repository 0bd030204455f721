"""The step that downloads helmCharts, and checks them and extraObjects with the real programs."""

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from nodebake.builder import addons
from nodebake.builder.addons import HELM
from nodebake.builder.checks.objects import controller_images, prerequisites
from nodebake.builder.checks.trial_install import api_server
from nodebake.builder.checks.trial_install import charts as chart_checks
from nodebake.builder.checks.trial_install.notes import Notes
from nodebake.builder.formats import helm
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.files import NamedImage
from nodebake.builder.site import earlier_forms, history, inputs, last_build
from nodebake.builder.site.context import Build
from nodebake.builder.site.fingerprint import digest, stamp
from nodebake.builder.sources import archive_images, binaries, charts, definitions, records
from nodebake.builder.sources.components import used_components, versions_of
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks.steps.settings import native_programs
from nodebake.builder.tasks.steps.step import ClusterStep
from nodebake.builder.util import atomic
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_RECORDS = ("images", "crds", "controllers")


class Charts(ClusterStep):
    """Writes records of the images that the charts need, of the objects in their crds/, and of the controllers."""

    uses_lock = True

    def keys(self) -> Sequence[None]:
        return [None] if needed_programs(self.build.cluster) else []

    def keys_for(self, consumer: Any) -> Sequence[None]:
        return [None] if self.build.cluster.helm_charts else []

    def inputs(self, key: None) -> Mapping[str, object]:
        generations = history.with_base(self.build, self.build.ownership.history())
        return {**_inputs_of_checks(self.build), "base": [generations.since, generations.receipt_base]}

    def outputs(self, key: None) -> Sequence[Path]:
        return [self.build.paths.record("charts", name) for name in _RECORDS]

    def is_intact(self, key: None) -> bool:
        build = self.build
        has_archives = all(charts.find(chart, build.host) for chart in build.cluster.helm_charts)
        return has_archives and all(records.is_intact(path, build.record_digests) for path in self.outputs(key))

    def run(self, key: None) -> None:
        build = self.build
        kept = last_build.read(build).forms
        generations = history.with_base(build, build.ownership.history())
        notes = Notes()
        notes_key = bytes.fromhex(inputs.keyed_digest(build, {"notes": build.code, **inputs_of_server(build)}))
        notes.read(build.paths.check_notes, notes_key)
        previous = earlier_forms.first_and_last(kept, generations)
        examination = obtain_and_check(build, lambda new: examine(build, new._replace(previous=previous, notes=notes)))
        notes.write(build.paths.check_notes, notes_key)
        for warning in earlier_forms.warnings(kept, generations):
            build.host.progress.warn(warning)
        contents = (examination.images, examination.crds, examination.controllers)
        for record, content in zip(self.outputs(key), contents, strict=True):
            atomic.write(record, json.dumps(content).encode())
            records.remember(record, self.build.record_digests)


def _inputs_of_checks(build: Build) -> Mapping[str, object]:
    """Return only what the checks read, so that a change of machines or kubelets starts no server."""
    cluster = build.cluster
    files = [file for path in archive_images.paths_of(cluster) for file in archive_images.files_of(path)]
    images = [*cluster.images, *map(stamp, files), *(origin.name for _, origin in cluster.image_origins)]
    return {
        **inputs_of_server(build),
        "add-ons": [addons.unused_components(cluster), cluster.service_addresses, cluster.monitoring_namespace],
        "effects": [cluster.pod_network, cluster.storage_classes, cluster.has_os_image, cluster.pulled_registries],
        "backup": cluster.backup_target is not None,
        "acknowledged": cluster.acknowledged_warnings,
        "rehearsed": build.host.choices.section(controller_images.SECTION),
        "entries": [[chart.ignored_images for chart in cluster.helm_charts], cluster.extra_objects],
        "images": images if cluster.helm_charts else [],  # they may include one that a chart looks up
        "charts": inputs.charts(build),
        "objects": inputs.extra_objects(build),
    }


def inputs_of_server(build: Build) -> Mapping[str, object]:
    """Return what the temporary API server depends on. Notes are valid only for the same server."""
    cluster = build.cluster
    flags = [flag for flag in cluster.settings.api_server if flag[0] in api_server.CLUSTER_FLAGS.split()]
    return {
        "versions": versions_of(cluster),
        "API server": [flags, cluster.settings.pod_security, cluster.service_cidrs],
        "overlays": inputs.digest_of_overlays("control-plane"),
    }


def needed_programs(cluster: Cluster) -> list[str]:
    """Return the names of the programs that examine() runs."""
    if cluster.helm_charts:
        return [HELM, *api_server.PROGRAMS]
    return [*api_server.PROGRAMS] if cluster.extra_objects else []


def obtain_and_check(
    build: Build, check: Callable[[chart_checks.Materials], chart_checks.Examination]
) -> chart_checks.Examination:
    """Obtain the programs and charts, pass them to a caller of examine(), and report its warnings."""
    if native_arch() is None and not build.cluster.helm_charts:
        text = "cannot check extraObjects: this host cannot run kube-apiserver"
        examination = chart_checks.Examination({}, [BakeWarning(Kind.SKIPPED_CHECK, text, "objects")])
        examination.warnings.extend(prerequisites.check(build.cluster))
    else:
        examination = check(obtain_materials(build, native_programs(build, needed_programs(build.cluster))))
    for warning in examination.warnings:
        build.host.progress.warn(warning)
    return examination


def obtain_materials(build: Build, programs: Mapping[str, Path]) -> chart_checks.Materials:
    """Obtain the charts and the add-ons' definitions."""
    cluster = build.cluster
    host = build.host
    current = {
        chart.title: helm.ChartInputs(helm.archive(charts.obtain(chart, host)), helm.values(chart))
        for chart in cluster.helm_charts
    }
    components = used_components(cluster)
    released = binaries.source_of(components["kubernetes"], native_arch() or "amd64", host) != "modules"
    files = [definitions.obtain(item, host, released=released) for item in components.values() if item.definitions]
    return chart_checks.Materials(programs, definitions.read(files), current, previous={}, notes=Notes())


def examine(build: Build, materials: chart_checks.Materials) -> chart_checks.Examination:
    """Check the objects and charts. Sites of one command share the result, or else the notes about equal parts."""
    if build.shared is None:
        return _examine(build, materials)
    notes = materials.notes
    places = [chart.where for chart in build.cluster.helm_charts]  # warnings name them
    key = digest({**_inputs_of_checks(build), "previous": materials.previous, "places": places})
    if key not in build.shared.examinations:
        shared_notes = build.shared.notes.setdefault(digest(inputs_of_server(build)), {})
        notes.earlier |= shared_notes
        build.shared.examinations[key] = _examine(build, materials), notes.used
        shared_notes |= notes.used
    examination, notes.used = build.shared.examinations[key]
    return examination


def _examine(build: Build, materials: chart_checks.Materials) -> chart_checks.Examination:
    """Run checks.charts.check(), and print the charts' images."""
    build.host.progress.note(f"Checking the objects with kube-apiserver{' and Helm' if materials.charts else ''}")
    examination = chart_checks.check(build.cluster, materials, build.host)
    if materials.charts:
        build.host.progress.note(examination.describe_images())
    return examination


def images_of_charts(build: Build) -> dict[str, list[NamedImage]]:
    """Return NAMESPACE/NAME of each release -> the images that the step has found."""
    releases = json.loads(build.record("charts", "images").read_bytes()) if build.cluster.helm_charts else {}
    return {title: [NamedImage(*row) for row in rows] for title, rows in releases.items()}


def controllers_of(build: Build) -> list[str]:
    """Return the names of the controllers that the step has found."""
    return json.loads(build.record("charts", "controllers").read_bytes()) if needed_programs(build.cluster) else []
