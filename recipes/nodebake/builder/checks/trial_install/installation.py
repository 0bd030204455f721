"""Install objects and releases into the temporary API server, in the order in which a control plane does."""

import re
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from itertools import groupby
from typing import Final

from nodebake.builder.checks.trial_install.api_server import ApiServer
from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.resources import resource
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError, single_errors

Refusal = tuple[Manifest, Object]  # with the server's Status
_FIRST_KINDS: Final = ("Namespace", "CustomResourceDefinition", "PriorityClass")  # other objects depend on them
_POLICY_DELAY_S: Final = 2  # the server loads admission policies once a second, and does not report it
_POD_SECURITY: Final = "pod-security.kubernetes.io/"


@dataclass
class Outcome:
    """The result of install().

    Attributes:
        rendered: The objects and hooks of each release that Helm could render.
        errors: The errors of the other releases.
        upgraded: The objects and hooks of a later upgrade of the rendered releases. The caller adds them.
    """

    rendered: dict[Release, list[Manifest]] = field(default_factory=dict)
    errors: list[BakeError] = field(default_factory=list)
    upgraded: dict[Release, list[Manifest]] = field(default_factory=dict)
    refusals: list[Refusal] = field(default_factory=list)


def install(server: ApiServer, manifests: Sequence[Manifest], releases: Sequence[Release]) -> Outcome:
    """Apply the objects, and install the releases. They may need each other, so repeat while that makes progress."""
    outcome = Outcome()
    pending = operator_objects.last_copies(manifests)
    waiting = list(releases)
    before = None
    while waiting:
        pending = [manifest for manifest, _ in _apply(server, pending)]
        state = (len(pending), len(waiting), len(server.served))
        if state == before:
            break
        before = state
        for release in waiting:
            release.install()
            if release.is_reused:
                continue
            server.discover()
            if re.search(r"(?m)^kind: .*AdmissionPolicy", release.record or ""):
                time.sleep(_POLICY_DELAY_S)
        waiting = [release for release in waiting if release.record is None]
    for release in releases:
        try:
            outcome.rendered[release] = release.objects()
            # Helm's error names no template, and quotes values. So the server judges each object again.
            if not release.is_reused:
                pending += [item for item in outcome.rendered[release] if release.failure or item.is_hook]
        except BakeError as error:
            outcome.errors += single_errors(error)
    outcome.refusals = judge(server, pending)
    return outcome


def judge(server: ApiServer, manifests: Sequence[Manifest], *, keep: bool = True) -> list[Refusal]:
    """Apply objects for the last time. Missing namespaces, custom kinds and Pod Security have their own checks."""
    for name in {kinds.namespace(manifest.content) for manifest in manifests}:
        server.request("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    refusals = _apply(server, manifests, keep=keep)
    return [(item, status) for item, status in refusals if status and "violates PodSecurity" not in status["message"]]


def _apply(server: ApiServer, manifests: Sequence[Manifest], *, keep: bool = True) -> list[Refusal]:
    refusals = []
    ordered = sorted(manifests, key=lambda manifest: manifest.content["kind"] not in _FIRST_KINDS)
    for kind, batch in groupby(ordered, lambda manifest: manifest.content["kind"].removesuffix("Binding")):
        for manifest in batch:
            is_lasting = kind in _FIRST_KINDS or (keep and not manifest.is_hook)
            if (status := _refusal(server, manifest, keep=is_lasting)) is not None:
                refusals.append((manifest, status))
        if kind == "CustomResourceDefinition":
            server.discover()
        elif "AdmissionPolicy" in kind:
            time.sleep(_POLICY_DELAY_S)
    return refusals


def _refusal(server: ApiServer, manifest: Manifest, *, keep: bool) -> Object | None:
    """Apply an object. Return None, or the Status of its refusal, which is empty for an unknown custom kind."""
    item = manifest.content
    if (item["apiVersion"], item["kind"]) not in server.served:
        is_custom = kinds.group_kind(item)[0] not in operator_objects.OWN_GROUPS
        return {} if is_custom else {"message": f"there is no kind {item['kind']} in {item['apiVersion']}"}
    response = server.apply(item, manager="helm" if manifest.release else "nodebake")
    if response.status_code == HTTPStatus.CREATED and not keep:  # a dry run would accept any node port
        server.request("DELETE", server.path(item), propagationPolicy="Background")
    if response.ok:
        return None
    return dict(response.json()) if response.text.startswith("{") else {"message": response.reason}


def pod_security_violation(server: ApiServer, cluster: Cluster, workload: Object) -> str:
    """Return the reason why Pod Security will refuse the pods of a valid workload, or "".

    The server only warns about a workload, at the level `warn`. So the workload is tried in a copy of its namespace
    that warns at the level `enforce`. The server would notice a new label on the original only later.
    """
    name = kinds.namespace(workload)
    settings = cluster.settings.effective_pod_security
    if name in settings["exemptions"]["namespaces"]:
        return ""
    labels = server.request("GET", f"/api/v1/namespaces/{name}").json()["metadata"].get("labels", {})
    for suffix in ("", "-version"):
        default = settings["defaults"].get(f"enforce{suffix}", "latest")
        labels[f"{_POD_SECURITY}warn{suffix}"] = labels.get(f"{_POD_SECURITY}enforce{suffix}", default)
    copy = f"{name[:54]}-nodebake"
    server.apply(resource("v1", "Namespace", copy, labels=labels))
    response = server.apply({**workload, "metadata": {**workload["metadata"], "namespace": copy}}, dryRun="All")
    text = response.headers.get("Warning", "") + ("" if response.ok else response.text)
    violation = re.search(r'violates? (PodSecurity (\\.|[^"\\])*)', text)
    return violation[1].replace("\\", "") if violation else ""
