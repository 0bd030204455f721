"""Find the workloads of `extraObjects`, and the workloads and Secrets of Helm releases, that somebody has deleted.

Nothing creates them again. Pods keep running without their Secret, and fail only when they next start.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from collections.abc import Collection, Iterator

from nodebake.protocol.kubernetes import kubeyaml
from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from nodebake.protocol.types import Json

from ...backup import namespace_restores
from ...controller.charts.stored_release import named_objects
from ...controller.inventory import title
from ...controller.inventory_configmap import unpack
from ...controller.objects.object_record import ObjectRecord
from ...kube.client import METADATA, Api, get_object
from .overview import Kind, Problem
from .running import KINDS

_TITLES = tuple(f"{kind}.apps " for kind in KINDS)
_KIND = re.compile(rf"^kind: *[\"']?({'|'.join(KINDS)}|Secret)\b", re.MULTILINE)


def of_manifests(record: ObjectRecord, present: Collection[str], namespaces: Collection[str]) -> Iterator[Problem]:
    """Yield a problem for each applied workload in these namespaces whose title is not among `present`."""
    for name in record.wanted:
        entry = record.entries[name]
        is_applied = entry.revision and not entry.is_own and entry.namespace in namespaces
        if is_applied and name.startswith(_TITLES) and name not in present:
            remedy = "To create it again, change an annotation in its manifest, and update the cluster"
            yield _problem(name, remedy)


def of_releases(
    api: Api, releases: Collection[str], present: Collection[str], *, has_target: bool
) -> Iterator[Problem]:
    """Yield a problem for each missing workload or Secret of the releases NAMESPACE/NAME. Raise ApiError or OSError."""
    if not releases:
        return
    for secret in api.items("/api/v1/secrets", labelSelector=f"owner=helm,status=deployed,name,{REVISION_LABEL}"):
        namespace = secret["metadata"]["namespace"]
        release = f"{namespace}/{secret['metadata']['labels']['name']}"
        if release not in releases:
            continue
        remedy = f"To create it again, change a value of the release {release}, and update the cluster"
        content_remedy = "Create it again with its earlier content. An update may generate new passwords"
        if has_target:
            remedy = content_remedy = f"To bring it back: {namespace_restores.command(namespace)} --keep-data"
        try:
            names = [title(item) for item in _objects_in(secret)]
        except (kubeyaml.Malformed, ValueError, LookupError, TypeError, AttributeError, zlib.error):
            text = f"cannot parse the record {secret['metadata']['name']} of the Helm release {release}"
            yield Problem(Kind.RELEASE, [release], text)  # the parser's message may quote a secret value
            continue
        yield from (_problem(name, remedy) for name in names if name.startswith(_TITLES) and name not in present)
        yield from (_problem(name, content_remedy) for name in names if _is_deleted_secret(api, name))


def _is_deleted_secret(api: Api, name: str) -> bool:
    kind, _, path = name.partition(" ")
    namespace, _, secret = path.partition("/")
    return kind == "Secret" and not get_object(api, f"/api/v1/namespaces/{namespace}/secrets/{secret}", METADATA)


def _objects_in(secret: Json) -> Iterator[Json]:
    """Parse only what looks like a workload or a Secret, because a chart's definitions can take many seconds."""
    manifest = json.loads(unpack(base64.b64decode(secret["data"]["release"]).decode())).get("manifest", "")
    for document in filter(_KIND.search, manifest.split("\n---\n")):
        yield from named_objects(document, secret["metadata"]["namespace"])


def _problem(name: str, remedy: str) -> Problem:
    kind, _, path = name.partition(" ")
    return Problem(Kind.WORKLOAD, [path], f"{kind.removesuffix('.apps')} {path} was deleted. {remedy}")
