"""Name the chart versions and the hooks of the Helm releases that an update installs or upgrades."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterable, Iterator

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import kubeyaml
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RELEASE

from ....controller.charts.records import ReleaseRecords, has_succeeded, is_gone, is_manual
from ....controller.charts.stored_release import HOOK, annotations_of, read_chart
from ....controller.inventory import title
from ....kube.client import Api
from .release_plan import Renderer

_UNKNOWN = "an unknown chart"


def describe(api: Api, release: str, archive: bytes, render: Renderer) -> Iterator[str]:
    """Yield the plan's lines about the release NAMESPACE/NAME, which gets the packaged chart. Raise OSError."""
    name = f"{RELEASE}{release}"
    try:
        records = ReleaseRecords(api, *release.split("/"))
        revisions = records.trusted()
        # The controller discards a failed installation, and installs the release again.
        settled = [revision for revision in revisions if has_succeeded(revision) or is_manual(revision)]
        operation = "upgrade" if settled and not is_gone(revisions) else "install"
        old = version_of(read_chart(records, settled[-1]["name"])) if operation == "upgrade" else "not installed"
        yield f"chart of the {name}: {old} -> {_packaged_version(archive)}"
        objects = render(release)
    except (AgentError, TimeoutError, FileNotFoundError):  # the update may bring a missing kind, or Helm itself
        yield f"the chart of the {name} may run hooks. This plan cannot say which"
        return
    for event in (f"pre-{operation}", f"post-{operation}"):
        for hook in _hooks(objects, event):
            yield f"runs: {hook}, a {event} hook of the {name}"


def version_of(chart: dict[str, str]) -> str:
    """Return NAME VERSION for a result of stored_release.chart_of()."""
    return f"{chart['chart']} {chart['chart_version']}".strip() or _UNKNOWN


def _packaged_version(archive: bytes) -> str:
    """Return NAME VERSION from the Chart.yaml of a packaged chart."""
    try:
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            for member in tar:
                if member.name.partition("/")[2] == "Chart.yaml" and (file := tar.extractfile(member)):
                    _, metadata = kubeyaml.parse(file.read().decode(), resolves_lists=False).objects[0]
                    return f"{metadata['name']} {metadata['version']}"
    except (tarfile.TarError, kubeyaml.Malformed, ValueError, LookupError):  # Helm reports such a chart
        pass
    return _UNKNOWN


def _hooks(objects: Iterable[Json], event: str) -> Iterator[str]:
    """Yield the titles of an event's hooks. Helm ignores case and spaces in events (pkg/release/v1/util)."""
    for item in objects:
        events = str(annotations_of(item).get(HOOK, "")).lower().split(",")
        if event in map(str.strip, events):
            yield title(item)
