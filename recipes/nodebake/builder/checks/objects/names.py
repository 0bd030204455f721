"""Find the names in the operator's objects that lead nowhere, which the API server accepts.

Controllers create objects too. So a missing name is reported only if nothing suggests that a controller creates it.
"""

import difflib
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

from nodebake.builder.checks.objects import controllers, effect
from nodebake.builder.formats import kubeyaml
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.findings import Loc
from nodebake.builder.model.settings import leaves
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_Finding = tuple[Loc, Kind, str, str]  # the path of a field, kind and subject, and the text after the object's title
_ANY: Final = ""  # namespace
_CLAIM: Final = "PersistentVolumeClaim"
# kind, namespace and name of the objects that a cluster gets without a manifest
_IMPLICIT: Final = (
    ("ConfigMap", _ANY, "istio-ca-root-cert"),
    ("ConfigMap", _ANY, "kube-root-ca.crt"),
    ("ConfigMap", "kube-system", "extension-apiserver-authentication"),
    ("ConfigMap", "kube-system", "kubelet-serving-ca"),
    ("ConfigMap", "kube-system", "nodebake-registry"),
    ("Service", "default", "kubernetes"),
    ("Service", "kube-system", "nodebake-registry"),
    ("ServiceAccount", _ANY, "default"),
)
# kind -> the fields that name an object of this kind, at the end of a path without indexes
_REFERENCES: Final = {
    "ConfigMap": re.compile(r"\.configMap(Ref|KeyRef)?\.name$"),
    "Secret": re.compile(r"\.secret(Ref|KeyRef)?\.name$|\.(secret|tls)\.secretName$"),
    "ServiceAccount": re.compile(r"spec\.serviceAccount(Name)?$"),
    _CLAIM: re.compile(r"\.persistentVolumeClaim\.claimName$"),
    "Service": re.compile(r"\.(service|backendRefs?)\.name$"),
}
_PART: Final = re.compile(r"(items\.)?key|port(\.name|\.number)?")  # the fields beside a name that select a key or port
_PROBE_PORT: Final = re.compile(r"Probe\.(httpGet|tcpSocket)\.port$")
_SIZE: Final = re.compile(r"\.(limits(\.\w+)?|requests)\.(memory|storage|ephemeral-storage)$|\.emptyDir\.sizeLimit$")
_TINY: Final = re.compile(r"([1-9]\d{0,4}(\.\d+)?)m?")  # Kubernetes itself writes 1.2Gi as 1288490188800m
# Common custom kinds whose controllers create nothing that other objects name, except what declared() knows
_PASSIVE: Final = re.compile(
    r"Certificate|(External|Sealed)Secret|Gateway|Middleware|ScaledObject|VirtualService"
    r"|.*(AuthorizationPolicy|Autoscaler|Issuer|Monitor|NetworkPolicy|Route|Rule)"
)
_COPIED: Final = re.compile(r"reflection-auto-enabled|replicate-to|kubed\.appscode\.com/sync")  # into other namespaces
# The labels and annotations of a pod or a namespace that ask a webhook for a sidecar
_INJECTION: Final = re.compile(r"inject|sidecar|istio\.io/rev|dapr\.io/enabled")
# The labels that Kubernetes adds to the pods of a workload
_ADDED_LABEL: Final = re.compile(r"(apps|batch|statefulset)\.kubernetes\.io/.*|job-name|.*-(revision|template)-hash")


def warnings(own: Sequence[Manifest], manifests: Sequence[Manifest]) -> list[BakeWarning]:
    """Return one warning for each name that leads nowhere, with its first place, and for sizes with a wrong unit.

    Args:
        own: Nodebake's objects, which the operator's may name.
        manifests: The objects of extraObjects and helmCharts. The API server must have accepted their types.
    """
    manifests = [item for item in operator_objects.last_copies(manifests) if not kinds.is_definition(item.content)]
    site = _Site([manifest.content for manifest in operator_objects.last_copies([*own, *manifests])])
    by_name: dict[tuple[Kind, str], BakeWarning] = {}
    for manifest in manifests:
        for path, kind, subject, problem in _findings(site, manifest):
            if (kind, subject) not in by_name:
                text = f"{kubeyaml.locate(manifest, path)}: {effect.title(manifest.content)} {problem}"
                by_name[kind, subject] = BakeWarning(kind, text, subject)
    return list(by_name.values())


class _Site:
    """The objects that a cluster will have, and the hints about those that its controllers will add.

    Attributes:
        templates: Namespace -> its pods, and the pod templates of its workloads.
        namespaces: Name -> the Namespace.
    """

    def __init__(self, objects: Sequence[Object]) -> None:
        self.templates: dict[str, list[Mapping[str, Any]]] = defaultdict(list)
        self.namespaces = {item["metadata"]["name"]: item for item in objects if item["kind"] == "Namespace"}
        self._objects: dict[tuple[str, str], dict[str, set[str]]] = defaultdict(dict)
        self._custom: list[tuple[Object, str, set[str]]] = []  # each with its namespace and the values in its spec
        for kind, namespace, name in _IMPLICIT:
            self._objects[kind, namespace][name] = set()
        cluster_scoped = kinds.cluster_scoped(objects)
        for item in objects:
            namespace = _ANY if kinds.group_kind(item) in cluster_scoped else kinds.namespace(item)
            annotations = [item["metadata"].get("annotations"), *kinds.values_at(item, ("spec", "secretTemplate"))]
            for kind, name, parts in declared(item):
                self._objects[kind, _ANY if _COPIED.search(str(annotations)) else namespace][name] = parts
            if _is_custom(item) and not _PASSIVE.fullmatch(item["kind"]):
                self._custom.append((item, namespace, {str(value) for _, value in leaves(item.get("spec"))}))
            elif template := kinds.pod_template(item):
                self.templates[namespace].append(template)
        built_in = [item for item in objects if not _is_custom(item)]
        self._writers = {kind: _namespaces_of_writers(built_in, kind) for kind in (*_REFERENCES, "Pod")}

    def objects(self, kind: str, namespace: str) -> dict[str, set[str]]:
        """Return name -> keys or ports of the objects in a namespace. An empty set means that they are unknown."""
        return {**self._objects[kind, _ANY], **self._objects[kind, namespace]}

    def namespaces_with(self, kind: str, name: str) -> list[str]:
        return sorted(key[1] for key, names in self._objects.items() if key[0] == kind and name in names)

    def lacks(self, kind: str, namespace: str, name: str, present: Collection[str]) -> bool:
        """Return whether a name is neither present nor likely to come from a controller.

        A controller may create it if a custom resource has the name as a value. It also may if a service account of
        the namespace can write such objects, or if the name contains the name or kind of a custom resource, as db-app
        does for the Cluster db. These two hints are weak, so they do not count if the name looks like a typing mistake.

        Args:
            name: The name of an object, a key, or a selector as KEY=VALUE,KEY=VALUE.
            present: The names that exist in its place.
        """
        if name in present:
            return False
        values = {label.rpartition("=")[2] for label in name.split(",")}
        is_expected = namespace in self._writers[kind]
        for item, home, texts in self._custom:
            if home in (_ANY, namespace) or namespace in texts:  # such as the targetNamespace of a HelmRelease
                if values <= texts:
                    return False
                stems = (item["metadata"]["name"], item["kind"].lower())
                is_expected |= any(re.search(rf"\b{re.escape(stem)}\b", value) for stem in stems for value in values)
        return not is_expected or _is_mistyped(name, present)


def declared(item: Object) -> Iterator[tuple[str, str, set[str]]]:
    """Yield kind, name, and keys or ports of an object, and of the objects that it is known to create."""
    kind = item["kind"]
    name = item["metadata"]["name"]
    secrets = set()
    if kind in _REFERENCES and not _is_custom(item):
        keys = {key for field in ("binaryData", "data", "stringData") for key in item.get(field) or ()}
        yield (
            kind,
            name,
            keys | {port for field in ("name", "port") for port in kinds.texts_at(item, "spec", "ports", field)},
        )
    elif kind == "StatefulSet":
        for claim in kinds.texts_at(item, "spec", "volumeClaimTemplates", "metadata", "name"):
            yield _CLAIM, f"{claim}-{name}-0", set()
    elif kind == "Certificate":
        secrets = kinds.texts_at(item, "spec", "secretName")
    elif kind in ("ExternalSecret", "SealedSecret"):
        secrets = kinds.texts_at(item, "spec", "target", "name") or {name}
    elif kind in ("Gateway", "Ingress") and re.search("issuer|tls-acme", str(item["metadata"].get("annotations"))):
        secrets = kinds.texts_at(item, "spec", "tls", "secretName")  # cert-manager creates them
        secrets |= kinds.texts_at(item, "spec", "listeners", "tls", "certificateRefs", "name")
    for secret in secrets:
        yield "Secret", secret, set()


def _namespaces_of_writers(objects: Sequence[Object], kind: str) -> set[str]:
    """Return the namespaces of the service accounts that may create or change objects of a kind."""
    resources = ("daemonsets", "deployments", "pods", "statefulsets") if kind == "Pod" else (f"{kind.lower()}s",)
    return {
        namespace
        for resource in resources
        for namespace, _ in controllers.accounts_that_may(objects, resource, "create", "patch", "update")
    }


def _findings(site: _Site, manifest: Manifest) -> Iterator[_Finding]:
    item = manifest.content
    fields = dict(leaves(item))
    subject = effect.title(item).replace(" ", "/")
    group, kind = kinds.group_kind(item)
    has_references = kinds.pod_template(item) or (group, kind) == ("networking.k8s.io", "Ingress")
    has_references = has_references or (group == "gateway.networking.k8s.io" and kind.endswith("Route"))
    for path, value in fields.items():
        field = _dotted(path)
        if _SIZE.search(field) and (size := _TINY.fullmatch(str(value))):
            problem = f"has {path[-1]}: {value}, which means {'thousandths of a byte' if 'm' in size[0] else 'bytes'}"
            yield path, Kind.TINY_SIZE, subject, f"{problem}. Did you mean {size[1]}Mi?"
        elif has_references and value and isinstance(value, str):
            for target in (target for target, pattern in _REFERENCES.items() if pattern.search(field)):
                yield from _reference(site, item, fields, path, target)
            if _PROBE_PORT.search(field):
                ports = {str(name) for key, name in _below(fields, (*path[:-3], "ports")) if key[-1] == "name"}
                if value not in ports:
                    problem = f"probes the port {value}, which its container lacks. {_hint(value, ports, 0)}"
                    yield (
                        path,
                        Kind.MISSING_OBJECT,
                        f"{subject}/{value}",
                        f"{problem}Correct the probe, or name the port",
                    )
    if (group, kind) == ("", "Service"):
        yield from _service(site, manifest, subject)


def _reference(site: _Site, item: Object, fields: Mapping[Loc, Any], path: Loc, kind: str) -> Iterator[_Finding]:
    """Check the name at a path, and the keys or the port beside that name."""
    siblings = {key[-1]: value for key, value in _below(fields, path[:-1]) if len(key) == len(path)}
    name = fields[path]
    namespace = str(siblings.get("namespace") or kinds.namespace(item))
    if siblings.get("optional") or siblings.get("group") or siblings.get("kind", kind) != kind:
        return
    objects = site.objects(kind, namespace)
    if kind == _CLAIM:
        is_replaced = fields.get((*path[:-2], "name")) in kinds.texts_at(
            item, "spec", "volumeClaimTemplates", "metadata", "name"
        )
        if is_replaced or re.sub(r"-\d+$", "-0", name) in objects:  # a StatefulSet can have any number of replicas
            return
    target = f"{kind} {namespace}/{name}"
    subject = f"{kind}/{namespace}/{name}"
    if site.lacks(kind, namespace, name, objects):
        hint = _hint(name, objects)
        if others := site.namespaces_with(kind, name):
            hint += f"The namespace {others[0]} has a {kind} of that name. "
        elif kind in ("ConfigMap", "Secret"):
            twin = "Secret" if kind == "ConfigMap" else "ConfigMap"
            hint += f"There is a {twin} of that name. " if name in site.objects(twin, namespace) else ""
        remedy = "Correct the name or add the object. If it is created in the cluster, acknowledge this warning"
        yield path, Kind.MISSING_OBJECT, subject, f"needs the {target}, which is not in the build. {hint}{remedy}"
    parts = objects.get(name)
    for key, value in _below(fields, path[:-1]):
        if not parts or not _PART.fullmatch(_dotted(key[len(path) - 1 :])) or not value or str(value) in parts:
            continue
        if kind == "Service":
            problem = f"needs the port {value} of the {target}, which has only {', '.join(sorted(parts))}"
            yield key, Kind.MISSING_OBJECT, f"{subject}/{value}", f"{problem}. Correct the port"
        elif site.lacks(kind, namespace, value, parts):
            problem = f"needs the key {value}, which the {target} lacks. {_hint(value, parts, 0.75)}"
            yield key, Kind.MISSING_OBJECT, f"{subject}/{value}", f"{problem}Correct or add the key"


def _service(site: _Site, manifest: Manifest, subject: str) -> Iterator[_Finding]:
    """Check the selector and the named target ports of a Service."""
    namespace = kinds.namespace(manifest.content)
    spec = manifest.content.get("spec") or {}
    keys = [key for key in spec.get("selector") or () if not _ADDED_LABEL.fullmatch(key)]
    # Monitoring charts have such Services for the static pods of other distributions.
    is_for_static_pods = namespace == "kube-system" and spec.get("clusterIP") == "None"
    if not keys or is_for_static_pods or spec.get("type") == "ExternalName":
        return
    selector = _selector(spec["selector"], keys)
    pods = _by_selector(site.templates[namespace], keys)
    if site.lacks("Pod", namespace, selector, pods):
        problem = f"selects {selector}, but no pod of the build has these labels in the namespace {namespace}"
        others = [name for name, templates in site.templates.items() if selector in _by_selector(templates, keys)]
        hint = f"The namespace {min(others)} has such pods. " if others else _hint(selector, pods)
        remedy = "Correct the selector. If a controller creates the pods, acknowledge this warning"
        yield ("spec", "selector"), Kind.MISSING_OBJECT, subject, f"{problem}. {hint}{remedy}"
    if selector in pods:
        yield from _target_ports(site, manifest, pods[selector], subject)


def _target_ports(
    site: _Site, service: Manifest, templates: Sequence[Mapping[str, Any]], subject: str
) -> Iterator[_Finding]:
    """Check the named target ports of a Service against the pod templates that it selects."""
    ports = {
        name
        for key in ("containers", "initContainers")
        for name in kinds.texts_at(templates, "spec", key, "ports", "name")
    }
    entries = service.content["spec"].get("ports") or ()
    targets = {at: entry.get("targetPort") for at, entry in enumerate(entries) if entry}
    unknown = {at: port for at, port in targets.items() if port and isinstance(port, str) and port not in ports}
    metadata = list(kinds.values_at([site.namespaces.get(kinds.namespace(service.content)), *templates], ["metadata"]))
    gets_sidecar = any(_INJECTION.search(str(path[-1])) for path, _ in leaves(metadata))
    has_spare_ports = service.release and len(unknown) < len(targets)  # charts keep the ports of disabled features
    for at, port in unknown.items():
        if not (gets_sidecar or has_spare_ports) or _is_mistyped(port, ports):
            problem = f"has the targetPort {port}, but its pods have no port of that name. {_hint(port, ports, 0)}"
            remedy = "Correct the name, or use the port's number"
            yield ("spec", "ports", at, "targetPort"), Kind.MISSING_OBJECT, f"{subject}/{port}", f"{problem}{remedy}"


def _by_selector(templates: Sequence[Mapping[str, Any]], keys: Collection[str]) -> dict[str, list[Mapping[str, Any]]]:
    """Group pod templates by the nearest selector with these keys that matches them."""
    groups = defaultdict(list)
    for template in templates:
        labels: Mapping[str, str] = next(kinds.values_at(template, ("metadata", "labels")), {})
        groups[_selector(labels, keys) or _selector(labels, labels)].append(template)
    return groups


def _selector(labels: Mapping[str, str], keys: Collection[str]) -> str:
    return ",".join(f"{key}={labels[key]}" for key in keys if key in labels)


def _hint(name: str, present: Collection[str], similarity: float = 0.6) -> str:
    """Return a question with the nearest name, or "" if no name has this similarity, which is between 0 and 1."""
    spellings = {other.lower(): other for other in sorted(present)}
    nearest = difflib.get_close_matches(name.lower(), spellings, n=1, cutoff=similarity)
    return f"Did you mean {spellings[nearest[0]]}? " if nearest else ""


def _is_mistyped(name: str, present: Collection[str]) -> bool:
    """Return whether a name is a present one with swapped letters, or one more or less. db-ro is no mistyped db-rw."""
    similar = map(Counter, difflib.get_close_matches(name, present, cutoff=0.75))
    return any(((letters - Counter(name)) + (Counter(name) - letters)).total() <= 1 for letters in similar)


def _below(fields: Mapping[Loc, Any], path: Loc) -> Iterator[tuple[Loc, Any]]:
    return ((key, value) for key, value in fields.items() if key[: len(path)] == path)


def _dotted(path: Loc) -> str:
    """Join the keys of a path, without its indexes. A label such as service.name must not look like two fields."""
    return ".".join(step.replace(".", "_") for step in path if isinstance(step, str))


def _is_custom(item: Object) -> bool:
    return kinds.group_kind(item)[0] not in operator_objects.OWN_GROUPS
