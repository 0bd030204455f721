"""Check custom resources against the definitions in the same build, with a dry run on the real API server.

A JSON Schema validator would differ from the cluster in defaults, null values, list keys and CEL rules.
"""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

from nodebake.builder.checks.api_server import ApiServer
from nodebake.builder.checks.pod_security import values_at
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.render import kinds
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.warnings import BakeWarning

_DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
# The parts of the server's messages that quote a value, which may be secret
_VALUE = re.compile(r'(?<= value): ("(\\.|[^"\\])*"|\S*[{\[].*[}\]](?=: |$)|[^\s:]+)|, got .*|(?<!values): ".*"$', re.M)


def check(
    manifests: Sequence[Manifest], programs: Callable[[], Mapping[str, Path]], host: BuildHost
) -> list[BakeWarning]:
    """Check each object whose definition is among the manifests. Of two definitions of a kind, the last one counts.

    Args:
        programs: Returns the files of api_server.PROGRAMS. It is called only if there is such an object.

    Returns:
        A warning for each invalid object that a mutating webhook may complete in the cluster.

    Raises:
        BakeErrors: One error for each other invalid object, or for its invalid definition.
    """
    definitions = {kind: manifest for manifest in manifests for kind in kinds.defined_by([manifest.content])}
    resources = [item for item in manifests if (item.content["apiVersion"], item.content["kind"]) in definitions]
    if not resources:
        return []
    webhooks = [item.content for item in manifests if item.content["kind"] == "MutatingWebhookConfiguration"]
    mutated = set(values_at(webhooks, ("webhooks", "rules", "apiGroups")))
    errors: list[BakeError] = []
    warnings = []
    installed = set()
    with host.cache.temporary_folder() as folder, ExitStack() as stack:
        server = ApiServer(programs(), folder, stack)
        advance = stack.enter_context(host.progress.step("check custom resources", None, "objects"))
        for count, resource in enumerate(resources, 1):
            kind = (resource.content["apiVersion"], resource.content["kind"])
            definition = definitions[kind]
            spec = {**definition.content["spec"], "conversion": {"strategy": "None"}}  # the server must call no webhook
            if kind not in installed and (refusal := server.apply(_DEFINITIONS, {**definition.content, "spec": spec})):
                raise BakeErrors([*errors, _error(definition, refusal, {})])
            installed.add(kind)
            if refusal := server.apply(_collection(resource.content, spec), resource.content, dryRun="All"):
                error = _error(resource, refusal, spec)
                if refusal.get("reason") == "Invalid" and spec["group"] in mutated:
                    text = f"{error.where}: {error.problem}. Correct the object, unless a webhook completes it"
                    warnings.append(BakeWarning(f"invalid-resource:{resource.content['kind']}", text))
                else:
                    errors.append(error)
            advance(count)
    if errors:
        raise BakeErrors(errors)
    return warnings


def _collection(item: Object, spec: Object) -> str:
    namespace = quote(item["metadata"].get("namespace") or "default", safe="")
    scope = f"/namespaces/{namespace}" if spec["scope"] == "Namespaced" else ""
    return f"/apis/{item['apiVersion']}{scope}/{spec['names']['plural']}"


def _error(manifest: Manifest, refusal: Object, spec: Object) -> BakeError:
    causes = [cause for cause in values_at(refusal, ("details", "causes")) if cause.get("field", "<nil>") != "<nil>"]
    message = "\n".join(f"{cause['field']}: {cause['message']}" for cause in causes) or refusal["message"]
    message = re.sub(r"^failed to create typed patch object \(.*?\): (errors:\s*)?", "", message)
    reason = "; ".join(sorted(map(str.strip, _VALUE.sub("", message).splitlines())))
    remedy = "correct the manifest, or the values of its chart"
    for field in re.findall(r"(\w+): field not declared", reason)[:1]:
        for similar in difflib.get_close_matches(field, re.findall(r'"(\w+)": {', json.dumps(spec)), n=1, cutoff=0.8):
            remedy = f"check the indentation of {field}" if similar == field else f"Did you mean {similar}?"
    problem = f"kube-apiserver rejects {kinds.title(manifest.content)[:300]}: {reason[:1000]}"
    return BakeError(problem, where=manifest.where, remedy=remedy)
