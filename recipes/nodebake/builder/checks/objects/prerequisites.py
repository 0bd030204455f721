"""Reject the operator's objects that lack their Namespace or their CustomResourceDefinition, and Helm's hooks.

The cluster would refuse the first two only behind the air gap. It would apply a hook like any other object, so a Job
that uninstalls an application would run at the installation.
"""

import difflib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from nodebake.builder import addons
from nodebake.builder.checks.objects import controllers
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning

_SYSTEM_NAMESPACES: Final = ("default", "kube-node-lease", "kube-public", "kube-system")
_HOOK: Final = "helm.sh/hook"
_CHART_GROUPS: Final = ("helm.cattle.io", "helm.k0sproject.io")  # their controllers are part of K3s, RKE2 and k0s
_OBSOLETE_HOOK: Final = "crd-install"  # only Helm 2 knew it, and installed such a definition like any other object


def check(cluster: Cluster, rendered: Sequence[Manifest] | None = None) -> list[BakeWarning]:
    """Check that the cluster can apply the objects of extraObjects and helmCharts.

    Args:
        cluster: The cluster with its extraObjects.
        rendered: The objects of helmCharts, and the add-ons' definitions. They may be hooks, because Helm installs
            them. release_errors() checks their kinds. With None, every kind in an enabled add-on's API group passes.

    Returns:
        The warnings from reading the manifests, and one for each kind whose definition a controller may create later.

    Raises:
        BakeErrors: One error for each invalid object, hook, missing Namespace and missing kind, with file and line.
    """
    applied, warnings = operator_objects.read(cluster.extra_objects)
    manifests = [*applied, *(rendered or ())]
    supply = _Supply(cluster, [manifest.content for manifest in manifests], has_definitions=rendered is not None)
    errors = [*_hooks(applied), *_missing_namespaces(manifests, supply)]
    for (api_version, kind), users in _undefined_kinds(applied, supply).items():
        # The operators of Calico and KubeVirt define kinds when they run. A similar kind suggests a typing mistake.
        if supply.definers and not supply.similar_kind(api_version, kind):
            text = (
                f"{users[0].where}: no CustomResourceDefinition defines {kind} in {api_version}. The cluster applies"
                f" {_describe(users)} only after a controller creates the definition. If no controller does,"
                " add the definition to extraObjects"
            )
            warnings.append(BakeWarning(Kind.REJECTED, text, kind))
        else:
            errors.append(
                BakeError(
                    f"cannot apply {_describe(users)}: no CustomResourceDefinition defines {kind} in {api_version}",
                    where=users[0].where,
                    remedy=_remedy_for_kind(api_version, kind, supply),
                )
            )
    if errors:
        raise BakeErrors(errors)
    return warnings


def release_errors(cluster: Cluster, manifests: Sequence[Manifest]) -> Iterator[tuple[str, BakeError]]:
    """Yield NAMESPACE/NAME and an error for each release that needs a kind which none of the site's objects defines.

    A controller that may create definitions is no excuse: until the kind exists, Helm installs nothing of the release.
    """
    supply = _Supply(cluster, [manifest.content for manifest in manifests])
    for chart in cluster.helm_charts:
        rendered = [manifest for manifest in manifests if manifest.release == chart.title]
        for (api_version, kind), users in _undefined_kinds(rendered, supply).items():
            problem = f"cannot install {_describe(users)}: no CustomResourceDefinition defines {kind} in {api_version}"
            remedy = _remedy_for_kind(api_version, kind, supply)
            remedy += f". Or disable each {kind} in the values: Helm installs nothing while a kind is missing"
            yield chart.title, BakeError(problem, where=users[0].where, remedy=remedy)


def serves(cluster: Cluster, api_version: str, kind: str, objects: Sequence[Object]) -> bool:
    """Return whether these objects define a custom kind."""
    return _Supply(cluster, objects).serves(api_version, kind)


class _Supply:
    """The namespaces and the custom kinds that a cluster will have.

    Args:
        cluster: The cluster, whose add-ons bring namespaces too.
        objects: All objects that the operator installs. Their order does not matter.
        has_definitions: Whether the objects include the add-ons' definitions.

    Attributes:
        namespaces: Names of the namespaces.
        cluster_scoped: API group and kind of the kinds without a namespace.
        kinds: API version and kind of the custom resources.
        unknown_groups: API groups of the add-ons whose definitions are not among the objects.
        aggregated: API versions that an APIService serves. Their kinds are unknown on the build host.
        absent_addons: API group -> key, for the disabled add-ons.
        definers: Namespace and name of the service accounts that may create CustomResourceDefinitions.
    """

    def __init__(self, cluster: Cluster, objects: Sequence[Object], *, has_definitions: bool = True) -> None:
        self.namespaces = {*_SYSTEM_NAMESPACES, *_names(objects, "", "Namespace")}
        self.namespaces |= {chart.namespace for chart in cluster.helm_charts}
        self.cluster_scoped = kinds.cluster_scoped(objects)
        self.kinds = kinds.defined_by(objects)
        installed = addons.installed(cluster, objects)
        self.namespaces |= {addon.namespace for addon in installed}
        self.unknown_groups = set() if has_definitions else {addon.group for addon in installed}
        self.absent_addons = {addon.group: addon.key for addon in addons.ALL if not addon.is_enabled(cluster)}
        services = [name.partition(".") for name in _names(objects, "apiregistration.k8s.io", "APIService")]
        self.aggregated = {f"{group}/{version}" for version, _, group in services}
        rights = [item for item in objects if kinds.group_kind(item)[0] == "rbac.authorization.k8s.io"]
        cluster_wide = [item for item in rights if item["kind"].startswith("Cluster")]
        self.definers = controllers.accounts_that_may(
            cluster_wide, "customresourcedefinitions", "create", group="apiextensions.k8s.io"
        )

    def serves(self, api_version: str, kind: str) -> bool:
        is_unknown = api_version.partition("/")[0] in self.unknown_groups
        return is_unknown or (api_version, kind) in self.kinds or api_version in self.aggregated

    def similar_kind(self, api_version: str, kind: str) -> str | None:
        """Return the defined kind of the same API group whose name is equal or nearly so, with its versions."""
        same_group = sorted(pair for pair in self.kinds if pair[0].partition("/")[0] == api_version.partition("/")[0])
        for similar in difflib.get_close_matches(kind, [name for _, name in same_group], n=1, cutoff=0.8):
            return f"{similar} in {' or '.join(version for version, name in same_group if name == similar)}"
        return None


def _names(objects: Sequence[Object], group: str, kind: str) -> list[str]:
    return [item["metadata"]["name"] for item in objects if kinds.group_kind(item) == (group, kind)]


def _hooks(manifests: Sequence[Manifest]) -> Iterator[BakeError]:
    for manifest in manifests:
        annotations = manifest.content["metadata"].get("annotations")
        hook = annotations.get(_HOOK) if isinstance(annotations, dict) else None
        if hook and hook != _OBSOLETE_HOOK:
            yield BakeError(
                f"cannot apply {_describe([manifest])}: it is a Helm hook ({hook}), but would be applied at once",
                where=manifest.where,
                remedy="list the chart in helmCharts instead, or render it with helm template --no-hooks. If the"
                f" application needs this object from the start, remove its annotation {_HOOK}",
            )


def _missing_namespaces(manifests: Sequence[Manifest], supply: _Supply) -> Iterator[BakeError]:
    users_by_namespace = defaultdict(list)
    for manifest in manifests:
        namespace = kinds.namespace(manifest.content)
        if namespace not in supply.namespaces and kinds.group_kind(manifest.content) not in supply.cluster_scoped:
            users_by_namespace[namespace].append(manifest)
    for namespace, users in users_by_namespace.items():
        remedy = f"add this to extraObjects: {{apiVersion: v1, kind: Namespace, metadata: {{name: {namespace}}}}}"
        if similar := difflib.get_close_matches(namespace, sorted(supply.namespaces), n=1, cutoff=0.8):
            remedy = f"Did you mean {similar[0]}? Otherwise {remedy}"
        problem = f"cannot apply {_describe(users)}: nothing creates the Namespace {namespace}"
        yield BakeError(problem, where=users[0].where, remedy=remedy)


def _undefined_kinds(manifests: Sequence[Manifest], supply: _Supply) -> dict[tuple[str, str], list[Manifest]]:
    """Return API version and kind -> the objects of this kind, for the custom kinds that nothing defines."""
    users_by_kind = defaultdict(list)
    for manifest in manifests:
        api_version = manifest.content["apiVersion"]
        group, kind = kinds.group_kind(manifest.content)
        if group not in operator_objects.OWN_GROUPS and not supply.serves(api_version, kind):
            users_by_kind[api_version, kind].append(manifest)
    return users_by_kind


def _remedy_for_kind(api_version: str, kind: str, supply: _Supply) -> str:
    if api_version.partition("/")[0] in _CHART_GROUPS:
        return "remove the object, and list the chart with its values in helmCharts"
    remedy = "add the CustomResourceDefinition to extraObjects (helm template needs --include-crds)"
    if key := supply.absent_addons.get(api_version.partition("/")[0]):
        return f"enable addons.{key} in the cluster file, or {remedy}"
    if similar := supply.similar_kind(api_version, kind):
        return f"Did you mean {similar}? Otherwise {remedy}"
    return remedy


def _describe(manifests: Sequence[Manifest]) -> str:
    """Name the first object, and count the others."""
    first = kinds.title(manifests[0].content)[:300]
    return first if len(manifests) == 1 else f"{first} and {len(manifests) - 1} more"
