"""Tell the state of the target's Helm releases, and which applications are gone.

The functions need a client that may list Secrets. They raise AgentError or OSError.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from nodebake.protocol.types import Json

from ...kube.client import METADATA_LIST, Api
from .. import inventory_configmap
from ..objects import object_record
from . import managed_releases, releases
from .managed_releases import ManagedReleases, Outcome
from .records import ReleaseRecords, is_gone, last_manual, stamp_of
from .stored_release import read_chart

MISSING = "missing"
NOT_INSTALLED = "not installed"
REINSTALL = "--reinstall"  # the option with which an operator decides for a new, empty installation


@dataclass(frozen=True)
class Missing:
    """An application that Nodebake has installed, and that is gone.

    Attributes:
        namespace: Its namespace.
        name: The name of its release, or "" for a deleted namespace with objects from extraObjects.
        is_rolled_back: Whether the cluster's target is a rollback. Only `text` depends on it.
    """

    namespace: str
    name: str = ""
    is_rolled_back: bool = False

    @classmethod
    def of_release(cls, title: str, *, is_rolled_back: bool = False) -> Missing:
        """Return the release NAMESPACE/NAME."""
        namespace, name = title.split("/")
        return cls(namespace, name, is_rolled_back)

    @property
    def title(self) -> str:
        """NAMESPACE/NAME of a release."""
        return f"{self.namespace}/{self.name}"

    @property
    def problem(self) -> str:
        """The fact, without a remedy."""
        if self.name:
            return f"the Helm release {self.title} is gone"
        return f"the namespace {self.namespace} is gone"

    @property
    def restore_command(self) -> str:
        """The command that brings the application back."""
        return f"kubectl nodebake restore namespace {self.namespace}"

    @property
    def text(self) -> str:
        """The problem and both remedies."""
        update = update_command(is_rolled_back=self.is_rolled_back)
        return (
            f"{self.problem}. To bring it back with its data, run: {self.restore_command}."
            f" To install it from scratch: {update} {REINSTALL} {self.namespace}"
        )


@dataclass(frozen=True)
class State:
    """A release of the target.

    Attributes:
        namespace: The release's namespace.
        name: The release's name.
        chart: The name of the chart in its last revision, or "".
        version: The version of that chart, or "".
        state: Helm's status of that revision, such as "deployed" or "failed". Without one, MISSING or NOT_INSTALLED.
        problem: What is wrong, as a sentence that names the release. "" if the release is deployed as planned.
    """

    namespace: str
    name: str
    chart: str
    version: str
    state: str
    problem: str


def missing(api: Api) -> list[Missing]:
    """Return the releases of the target that are gone, and then the deleted namespaces that have no such release."""
    digests = _target(api)
    gone = [release for release in gone_releases(api) if release.title in digests]
    namespaces = {release.namespace for release in gone}
    gone += [deleted for deleted in deleted_namespaces(api) if deleted.namespace not in namespaces]
    return [replace(item, is_rolled_back=True) for item in gone] if gone and is_rolled_back(api) else gone


def is_rolled_back(api: Api) -> bool:
    """Return whether the cluster has the objects of an earlier generation than its newest one."""
    record = inventory_configmap.get(api)
    return bool(record and record.deployed and record.deployed.generation < record.generation)


def update_command(*, is_rolled_back: bool) -> str:
    """Return the command that installs the cluster file's entries. After a rollback, `reapply` only repeats that."""
    return f"kubectl nodebake update {'BUNDLE' if is_rolled_back else 'reapply'}"


def gone_releases(api: Api) -> list[Missing]:
    """Return the releases that are gone although they are managed, also those that have left the target."""
    installed = managed_releases.get(api).installed
    revisions = _revisions(api) if installed else {}
    return [Missing.of_release(title) for title in installed if is_gone(revisions.get(title, ()))]


def deleted_namespaces(api: Api) -> list[Missing]:
    """Return the namespaces that have had objects from extraObjects, and that are deleted or terminating."""
    used = object_record.get(api).namespaces
    if not used:
        return []
    listed = [item["metadata"] for item in api.items("/api/v1/namespaces", accept=METADATA_LIST)]
    present = {metadata["name"] for metadata in listed if "deletionTimestamp" not in metadata}
    return [Missing(namespace) for namespace in sorted(used - present)]


def states(api: Api) -> list[State]:
    """Return the state of each release of the target, in the cluster file's order."""
    digests = _target(api)
    if not digests:
        return []
    stored = managed_releases.get(api)
    revisions = _revisions(api)
    return [_state(api, stored, title, digest, revisions.get(title, ())) for title, digest in digests.items()]


def _state(api: Api, stored: ManagedReleases, title: str, digest: str, revisions: Sequence[Json]) -> State:
    namespace, name = title.split("/")
    if is_gone(revisions):
        if title in stored.installed:
            return State(namespace, name, "", "", MISSING, Missing(namespace, name, is_rolled_back(api)).text)
        error = stored.releases.get(title, Outcome()).error
        return State(namespace, name, "", "", NOT_INSTALLED, error or f"the Helm release {title} is not installed yet")
    last = revisions[-1]
    chart = stamp_of(last) or read_chart(ReleaseRecords(api, namespace, name), last["name"])
    status = last["labels"]["status"]
    problem = ""
    if stored.differing({title: digest}) and not stored.yields_to(last_manual(revisions), title, digest):
        problem = (
            stored.releases.get(title, Outcome()).error
            or f"the Helm release {title} differs from the target generation"
        )
    elif status != "deployed":
        problem = f"the Helm release {title} has the status {status}. For the reason: helm -n {namespace} status {name}"
    return State(namespace, name, chart.get("chart", ""), chart.get("chart_version", ""), status, problem)


def _target(api: Api) -> dict[str, str]:
    record = inventory_configmap.get(api)
    return releases.digests(record.deployed.document) if record and record.deployed else {}


def _revisions(api: Api) -> dict[str, list[Json]]:
    """Return NAMESPACE/NAME -> ReleaseRecords.trusted() for all releases, with one request."""
    secrets = api.items("/api/v1/secrets", accept=METADATA_LIST, labelSelector=f"owner=helm,name,{REVISION_LABEL}")
    revisions = defaultdict(list)
    for metadata in sorted((item["metadata"] for item in secrets), key=lambda item: int(item["labels"]["version"])):
        revisions[f"{metadata['namespace']}/{metadata['labels']['name']}"].append(metadata)
    return revisions
