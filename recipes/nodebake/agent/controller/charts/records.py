"""Keep Helm from reading a release record that neither Nodebake nor an administrator has written.

A record is any Secret in the release's namespace with the labels owner=helm and name=NAME (Helm v4.3,
pkg/storage/driver/secrets.go). Helm deletes the objects and runs the hooks that a record lists, with all permissions.

An admission policy (builder/render/admission.py) reserves Secrets for administrators. It has two kinds of bindings:

- One binding covers all Secrets with REVISION_LABEL, in every cluster. So the label proves who has written a record.
- Each managed release has a binding for all its records. So no record appears between the check and Helm's run.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.helm_records import POLICY, REVISION_LABEL
from nodebake.protocol.types import Json

from ...kube.client import MERGE, METADATA, METADATA_LIST, Api, try_call

_POLICIES = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies"
_BINDINGS = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings"
_STAMP = "release.nodebake.local/"  # begins the annotations of a record
_BINDING_DELAY_S = 5.0  # each API server loads new bindings once a second


class HelmError(AgentError):
    """Helm has reported an error, or must not run."""


def has_succeeded(revision: Json) -> bool:
    """Return whether the revision with this metadata is deployed, or was deployed."""
    return revision["labels"]["status"] in ("deployed", "superseded")


def is_manual(revision: Json) -> bool:
    """Return whether an administrator has made the revision with this metadata."""
    return bool(revision["labels"][REVISION_LABEL] != revision["labels"]["version"])


def is_adopted(revision: Json) -> bool:
    """Return whether the revision with this metadata is from before Nodebake's first run (helm-releases.md)."""
    return bool(revision["labels"][REVISION_LABEL] == "0")


def is_gone(revisions: Sequence[Json]) -> bool:
    """Return whether a release with these revisions does not exist. `helm uninstall` may keep its history."""
    return not revisions or revisions[-1]["labels"]["status"] == "uninstalled"


def stamp_of(revision: Json) -> dict[str, str]:
    """Return what ReleaseRecords.stamp() has noted on the revision with this metadata, or {}."""
    annotations = revision.get("annotations") or {}
    return {key.removeprefix(_STAMP): value for key, value in annotations.items() if key.startswith(_STAMP)}


def last_manual(revisions: Sequence[Json]) -> Json:
    """Return an administrator's last revision, or {} if there is none or Nodebake has deployed a later revision."""
    decisive = [revision for revision in revisions if is_manual(revision) or has_succeeded(revision)]
    return next(filter(is_manual, decisive[-1:]), {})


def blocks_upgrades(revisions: Sequence[Json]) -> bool:
    """Return whether an administrator has to run `helm rollback` before Nodebake can upgrade the release."""
    if not revisions:
        return False
    status: str = revisions[-1]["labels"]["status"]
    return status == "uninstalling" or (status.startswith("pending-") and is_manual(revisions[-1]))


@dataclass(frozen=True, slots=True)
class ReleaseRecords:
    """The records of one release. All methods raise ApiError or OSError.

    Attributes:
        api: A client that may read and change all objects.
        namespace: Namespace of the release.
        name: Name of the release.
    """

    api: Api
    namespace: str
    name: str

    @property
    def path(self) -> str:
        """Return the URL path of the Secrets in the release's namespace."""
        return f"/api/v1/namespaces/{self.namespace}/secrets"

    def trusted(self) -> list[Json]:
        """Return the metadata of the records that Nodebake or an administrator has written, oldest first."""
        secrets = self.api.items(self.path, accept=METADATA_LIST, labelSelector=self._selector(REVISION_LABEL))
        return sorted((secret["metadata"] for secret in secrets), key=lambda item: int(item["labels"]["version"]))

    def stamp(self, revision: Json, digest: str, chart: Mapping[str, str]) -> None:
        """Note on a record which entry of the cluster file it stands for, unless the record has changed meanwhile.

        The stamp is saved with the record. So a restore can tell whether the release is still that of the target.

        Args:
            revision: The record's metadata.
            digest: HelmRelease.digest.
            chart: The result of read_chart().
        """
        annotations = {f"{_STAMP}{key}": value for key, value in {**chart, "digest": digest}.items()}
        patch = {"metadata": {"resourceVersion": revision["resourceVersion"], "annotations": annotations}}
        self.api.call("PATCH", f"{self.path}/{revision['name']}", patch, kind=MERGE, accept=METADATA)

    def has_untrusted(self) -> bool:
        """Return whether the release has a record that any editor of its namespace may have written."""
        return any(self.api.items(self.path, accept=METADATA_LIST, labelSelector=self._selector(f"!{REVISION_LABEL}")))

    def protect(self) -> None:
        """Reserve the records for administrators, and check the existing records.

        If the release has no records, the binding may not be in force yet. Then only `helm install` is safe.

        Raises:
            HelmError: A record is untrusted, or the admission policy is missing.
        """
        for collection in (_POLICIES, _BINDINGS):
            if not any(self.api.items(collection, accept=METADATA_LIST, fieldSelector=f"metadata.name={POLICY}")):
                raise HelmError(
                    f"the admission policy {POLICY} or its binding is missing",
                    "Update the cluster with a new generation, which creates both again",
                )
        if self._create_binding() and self.trusted():
            time.sleep(_BINDING_DELAY_S)
        self.require_trusted()

    def require_trusted(self) -> None:
        """Raise HelmError if the release has an untrusted record."""
        if self.has_untrusted():
            selector = self._selector(f"!{REVISION_LABEL}")
            raise HelmError(
                "it has records that a user of the namespace may have written",
                f"Adopt the release (see helm-releases.md), or delete these records: "
                f"kubectl -n {self.namespace} delete secrets -l '{selector}'",
            )

    def unprotect(self) -> None:
        """Let the users of the namespace use the release's name again."""
        self.api.call("DELETE", _BINDINGS, query={"fieldSelector": f"metadata.name={self._binding_name}"})

    @property
    def _binding_name(self) -> str:
        return f"{POLICY}.{self.namespace}.{self.name}"

    def _selector(self, requirement: str) -> str:
        return f"owner=helm,name={self.name},{requirement}"

    def _create_binding(self) -> bool:
        """Return False if the binding exists already."""
        resources = {
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": self.namespace}},
            "objectSelector": {"matchLabels": {"owner": "helm", "name": self.name}},
        }
        spec = {"policyName": POLICY, "validationActions": ["Deny"], "matchResources": resources}
        return try_call(self.api, "POST", _BINDINGS, {"metadata": {"name": self._binding_name}, "spec": spec})
