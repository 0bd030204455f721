"""Generate the admission policies that are stored in the API, because their content or their bindings change.

All other policies are files in overlays/control-plane/etc/kubernetes/admission, which only kube-apiserver reads.
Kubernetes 1.35 cannot read such files, so these policies are stored in the API too.

Every aggregated API server loads all policies that are stored in the API. With `paramKind`, such a server lists all
objects of that kind, and never becomes ready without the permission. So a policy here has no parameters, and matches
only API groups that kube-apiserver serves itself. One of the files matches all groups, but only requests of machines.
"""

import json
from typing import Any

import yaml

from nodebake.builder.addons.storage import objects as storage
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.kubernetes import MinorVersion
from nodebake.builder.model.resources import labelled, resource
from nodebake.builder.render.overlays import OVERLAYS
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.portable_yaml import LOADER
from nodebake.protocol.artifacts.parts import ACCESS, TAINT_KEYS, TAINTED_NODES, fill_placement
from nodebake.protocol.kubernetes.helm_records import POLICY, REVISION_LABEL
from nodebake.protocol.kubernetes.volume_sizes import LIMITED
from nodebake.protocol.updates.rollout import PROBE_LABEL

GROUP = "admissionregistration.k8s.io"
TOO_MANY_REQUESTS = "nodebake-too-many-csrs"
TOO_MANY_EVENTS = "nodebake-too-many-events"
_WRITER_LABEL = "nodebake.local/written-by"
_LEVEL = "pod-security.kubernetes.io/enforce"
_REMEDY = f"Only namespaces with the label {_LEVEL}=privileged may use such a machine"
# A scheduler may bind pods in all namespaces, and so may an administrator. The user of a namespace may not.
_IS_SCHEDULER = "authorizer.group('').resource('pods').subresource('binding').check('create').allowed()"
_SELECTED_NODE = ("volume.kubernetes.io/selected-node", "volume.alpha.kubernetes.io/selected-node")
FILES = OVERLAYS / "control-plane/etc/kubernetes/admission"
_NODE_FAILURES = ("not-ready", "unreachable")
_DEFAULT_TOLERATION_S = 300  # from the admission plugin DefaultTolerationSeconds
# Kubernetes notices a dead node after 55 s, or after 80 s if the node also led the controller-managers.
_SHORT_TOLERATION_S = 20
# No other node can write to these volumes. A hostPath may be a network mount.
_PRIVATE_VOLUMES = ("configMap", "downwardAPI", "emptyDir", "image", "projected", "secret")
_USER_CERTIFICATE_S = 365 * 24 * 3600
_STATIC_SUFFIX = ".static.k8s.io"  # from Kubernetes 1.36 on, only files may have such names


def from_files(kubernetes: MinorVersion) -> list[Object]:
    """Return the policies in the API server's files as objects, if this version cannot read the files."""
    if kubernetes.reads_policy_files:
        return []
    texts = [path.read_text(encoding="utf-8").replace(_STATIC_SUFFIX, "") for path in sorted(FILES.glob("*.yaml"))]
    return [item for text in texts for item in yaml.load_all(text, Loader=LOADER)]


def helm_records() -> list[Object]:
    """Return the policies that reserve Helm's release records for administrators (agent/controller/charts/records.py).

    Clusters without helmCharts get the policy too. Otherwise a user could forge a record for a later release.
    """
    accounts = "system:serviceaccount:"
    cleaners = [f"{accounts}kube-system:{name}" for name in ("namespace-controller", "generic-garbage-collector")]
    # Even with all permissions, a service account is not an administrator: controllers write Secrets for their users.
    is_administrator = (
        f"!request.userInfo.username.startsWith('{accounts}')"
        " && authorizer.group('*').resource('*').check('*').allowed()"
    )
    validation = {
        # A migration of the storage format writes every object again, without a change.
        "expression": f"object == oldObject || request.userInfo.username in {cleaners} || ({is_administrator})",
        "reason": "Forbidden",
        "message": "only cluster administrators may write the records of a Helm release that Nodebake manages",
    }
    secrets = _rule("", "secrets", "CREATE UPDATE DELETE")
    policy, binding = _validating(POLICY, matchConstraints={"resourceRules": [secrets]}, validations=[validation])
    binding["spec"]["matchResources"] = {"objectSelector": _has_label(REVISION_LABEL)}
    return [policy, binding, *_helm_record_names()]


def _helm_record_names() -> list[Object]:
    """Return the policy that keeps other Secrets from taking a record's name, which would block the next upgrade."""
    prefix = "sh.helm.release.v1."
    name = "object.metadata.name"
    labels = "object.metadata.?labels"
    validation = {
        "expression": f"{labels}.?owner.orValue('') == 'helm'"
        f" && '{prefix}' + {labels}.?name.orValue('') == {name}.substring(0, {name}.lastIndexOf('.'))",
        "message": "a Secret with the name of a Helm release record needs the labels owner=helm and name=RELEASE",
    }
    has_record_name = f"{name}.startsWith('{prefix}') && {name}.matches('[.]v[0-9]+$') && object != oldObject"
    return _validating(
        "nodebake-helm-record-names",
        matchConstraints={"resourceRules": [_rule("", "secrets", "CREATE UPDATE")]},
        matchConditions=[{"name": "record-name", "expression": has_record_name}],
        validations=[validation],
    )


def for_services(name: str, validations: list[dict[str, str]]) -> list[Object]:
    """Return a policy that validates Services, after the API server has allocated their addresses and ports."""
    services = _rule("", "services", "CREATE UPDATE")
    return _validating(name, matchConstraints={"resourceRules": [services]}, validations=validations)


def request_quota() -> list[Object]:
    """Return the policy that rejects new certificate requests from machines that already have too many.

    nodebake-controller writes these machines into the policy's only variable (agent/controller/nodes/quotas.py).
    """
    requests = _rule("certificates.k8s.io", "certificatesigningrequests podcertificaterequests", "CREATE")
    return _quota(
        TOO_MANY_REQUESTS, requests, "has too many certificate requests. To delete them: kubectl delete csr --all"
    )


def user_certificates(kubernetes: MinorVersion) -> list[Object]:
    """Return the policy that limits the certificates of users, such as those with read-only access, to a year.

    kube-controller-manager has one lifetime for all signers, and kubelets need a longer one.
    """
    limit = _USER_CERTIFICATE_S
    conditions = {
        "user": "object.spec.signerName == 'kubernetes.io/kube-apiserver-client'",
        "too-long": f"object.spec.?expirationSeconds.orValue({limit}) >= {limit}",
    }
    patch = {"expression": f"[JSONPatch{{op: 'add', path: '/spec/expirationSeconds', value: {limit}}}]"}
    return _mutating(
        kubernetes,
        "nodebake-user-certificates",
        failurePolicy="Ignore",  # machines must always be able to join
        matchConstraints={"resourceRules": [_rule("certificates.k8s.io", "certificatesigningrequests", "CREATE")]},
        matchConditions=[{"name": name, "expression": expression} for name, expression in conditions.items()],
        reinvocationPolicy="Never",
        mutations=[{"patchType": "JSONPatch", "jsonPatch": patch}],
    )


def event_quota(kubernetes: MinorVersion) -> list[Object]:
    """Return the policies that limit the number of Events that a machine writes through events.k8s.io.

    The admission plugin EventRateLimit ignores that API group. A label tells nodebake-controller which Events to count.
    Updates count too, because each update keeps an Event for another hour.
    """
    events = _rule("events.k8s.io", "events", "CREATE UPDATE")
    prefix = "system:node:"
    labels = f"{{'{_WRITER_LABEL}': request.userInfo.username.substring({len(prefix)})}}"
    patch = {"expression": f"Object{{metadata: Object.metadata{{labels: {labels}}}}}"}
    label_writer = _mutating(
        kubernetes,
        "nodebake-event-writer",
        # By default the rule would match Events of the core group too. The API server cannot convert and refuses them.
        matchConstraints={"resourceRules": [events], "matchPolicy": "Exact"},
        matchConditions=[{"name": "machine", "expression": f"request.userInfo.username.startsWith('{prefix}')"}],
        reinvocationPolicy="Never",
        mutations=[{"patchType": "ApplyConfiguration", "applyConfiguration": patch}],
    )
    # With a forged label, any user could use up the quota of a machine.
    writer = f"metadata.?labels[?'{_WRITER_LABEL}']"
    validation = {
        "expression": f"(request.resource.group != '' && request.userInfo.username.startsWith('{prefix}'))"
        f" || (oldObject != null && object.{writer} == oldObject.{writer})",
        "message": f"only the API server may set or change the label {_WRITER_LABEL}",
    }
    labelled_events = {
        "resourceRules": [events, _rule("", "events", "CREATE UPDATE")],
        "matchPolicy": "Exact",
        "objectSelector": _has_label(_WRITER_LABEL),
    }
    return [
        *label_writer,
        *_validating("nodebake-event-label", matchConstraints=labelled_events, validations=[validation]),
        *_quota(TOO_MANY_EVENTS, events, "has too many Events. Each Event expires after an hour"),
    ]


def _quota(name: str, rule: Object, refusal: str) -> list[Object]:
    """Return a policy that refuses the matching requests of the users in its only variable."""
    validation = {
        "expression": "!(request.userInfo.username in variables.blocked)",
        "messageExpression": f"request.userInfo.username + ' {refusal}'",
    }
    return _validating(
        name,
        failurePolicy="Ignore",  # machines must always be able to join
        matchConstraints={"resourceRules": [rule], "matchPolicy": "Exact"},
        variables=[{"name": "blocked", "expression": "[]"}],
        validations=[validation],
    )


def probe_binding(kubernetes: MinorVersion) -> list[Object]:
    """Return the policy that puts each probe pod of an update on its node, without the scheduler.

    The scheduler also obeys the anti-affinity of other pods. So a tenant could keep probe pods off all nodes.
    """
    # The controller of DaemonSets names the node in this field.
    required = "object.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution"
    node = f"{required}.nodeSelectorTerms[0].matchFields[0].values[0]"
    patch = {"expression": f"[JSONPatch{{op: 'add', path: '/spec/nodeName', value: {node}}}]"}
    return _mutating(
        kubernetes,
        "nodebake-probe-binding",
        failurePolicy="Ignore",  # the scheduler then binds the pod
        matchConstraints={
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
            "objectSelector": {"matchLabels": {PROBE_LABEL: "true"}},
            "resourceRules": [_rule("", "pods", "CREATE")],
        },
        reinvocationPolicy="Never",
        mutations=[{"patchType": "JSONPatch", "jsonPatch": patch}],
    )


def fast_failover(cluster: Cluster) -> list[Object]:
    """Return the policy that lets a controller replace its pods on a dead node sooner, unless they have stored data.

    The API server adds its default tolerations before any policy runs, so the policy recognizes them by their values.
    If the operator sets these defaults, the policy matches no pod, and replaces its earlier version.
    """
    flags = dict(cluster.settings.api_server)
    has_own_defaults = any(f"default-{state}-toleration-seconds" in flags for state in _NODE_FAILURES)
    taints = [f"node.kubernetes.io/{state}" for state in _NODE_FAILURES]
    is_default = f"item.?key.orValue('') in {taints} && item.?tolerationSeconds.orValue(0) == {_DEFAULT_TOLERATION_S}"
    is_private = " || ".join(f"has(volume.{kind})" for kind in _PRIVATE_VOLUMES)
    conditions = {
        "enabled": json.dumps(not has_own_defaults),
        # A StatefulSet waits until the node confirms the end of its pod, so an earlier eviction would gain nothing.
        "replaceable": "object.metadata.?ownerReferences.orValue([])"
        ".exists(owner, owner.?controller.orValue(false) && !(owner.kind in ['StatefulSet', 'Node']))",
        "private-volumes": f"object.spec.?volumes.orValue([]).all(volume, {is_private})",
        "default-tolerations": f"object.spec.?tolerations.orValue([]).filter(item, {is_default}).size() == 2",
    }
    path = "'/spec/tolerations/' + string(index) + '/tolerationSeconds'"
    shorten = f"JSONPatch{{op: 'replace', path: {path}, value: {_SHORT_TOLERATION_S}}}"
    patch = {"expression": f"object.spec.tolerations.transformList(index, item, {is_default}, {shorten})"}
    return _mutating(
        cluster.kubernetes,
        "nodebake-fast-failover",
        failurePolicy="Ignore",  # the pod then keeps the default tolerations
        matchConstraints={"resourceRules": [_rule("", "pods", "CREATE")]},
        matchConditions=[{"name": name, "expression": expression} for name, expression in conditions.items()],
        reinvocationPolicy="Never",
        mutations=[{"patchType": "JSONPatch", "jsonPatch": patch}],
    )


def claim_sizes(kubernetes: MinorVersion) -> list[Object]:
    """Return the policies that give new local volumes a limit, and that keep the size of an enlarged claim.

    A claim cannot shrink. So an update or a rollback would fail if its manifest or chart still had the earlier size.
    """
    user = "request.userInfo.username"
    is_local = f"object.spec.?storageClassName.orValue('') == '{storage.STORAGE_CLASS}'"
    # `restore machine` creates the volumes of earlier versions again, which must not give them a limit.
    is_provisioner = f"{user} == 'system:serviceaccount:{storage.HOME}:{storage.NAME}'"
    mark = {"expression": f"Object{{metadata: Object.metadata{{annotations: {{'{LIMITED}': 'true'}}}}}}"}
    size = "spec.resources.requests.storage"
    is_nodebake = f"{user} in ['nodebake:apply', 'nodebake:helm']"
    is_shrunk = f"quantity(object.{size}).isLessThan(quantity(oldObject.{size}))"
    keep = {"expression": f"[JSONPatch{{op: 'replace', path: '/{size.replace('.', '/')}', value: oldObject.{size}}}]"}
    return [
        *_mutating(
            kubernetes,
            "nodebake-limit-new-volumes",
            matchConstraints={"resourceRules": [_rule("", "persistentvolumes", "CREATE")]},
            matchConditions=[{"name": "provisioned", "expression": f"{is_local} && {is_provisioner}"}],
            reinvocationPolicy="Never",
            mutations=[{"patchType": "ApplyConfiguration", "applyConfiguration": mark}],
        ),
        *_mutating(
            kubernetes,
            "nodebake-keep-claim-sizes",
            failurePolicy="Ignore",  # the API server then explains what is wrong with the claim
            matchConstraints={"resourceRules": [_rule("", "persistentvolumeclaims", "UPDATE")]},
            matchConditions=[{"name": "shrunk", "expression": f"{is_nodebake} && {is_local} && {is_shrunk}"}],
            reinvocationPolicy="Never",
            mutations=[{"patchType": "JSONPatch", "jsonPatch": keep}],
        ),
    ]


def placement(cluster: Cluster) -> list[Object]:
    """Return the policies that keep the pods and volumes of unprivileged namespaces off tainted control planes.

    A taint alone does not do this: any user may tolerate the taint, or bypass the scheduler. Network and storage
    drivers and node monitors need a privileged namespace anyway, so the policies do not affect these programs.

    A cluster without tainted control planes gets the policies too, with empty lists. They replace earlier versions.
    """
    taints = {node.name: node.taints for node in cluster.control_planes}
    return [fill_placement(form, taints) for form in placement_forms(cluster.kubernetes)]


def placement_forms(kubernetes: MinorVersion) -> list[Object]:
    """Return placement() with blanks. The controller fills them while the target is not the newest generation."""
    tolerates = f"spec.?tolerations.orValue([]).exists(item, item.?key.orValue('') in {TAINT_KEYS})"
    forms = [*_add_affinity(kubernetes, TAINTED_NODES, tolerates), *_refuse_bypasses(TAINTED_NODES, tolerates)]
    return [form if form["kind"].endswith("Binding") else labelled(form, ACCESS) for form in forms]


def _add_affinity(kubernetes: MinorVersion, nodes: str, tolerates: str) -> list[Object]:
    """Return the policy that makes the scheduler choose other nodes for a new pod that tolerates the taint.

    Many charts tolerate all taints without needing a control plane. A refusal would break these charts.

    Args:
        nodes: The names of the tainted control planes, as a CEL list.
        tolerates: The rest of a CEL expression that begins with a pod. It is true if the pod may tolerate their taints.
    """
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    path = f"/spec/affinity/nodeAffinity/{required}"
    add_missing_parents = f"""
        (object.spec.?affinity.hasValue() ? [] : [JSONPatch{{op: 'add', path: '/spec/affinity', value: {{}}}}])
        + (object.spec.?affinity.?nodeAffinity.hasValue()
            ? [] : [JSONPatch{{op: 'add', path: '/spec/affinity/nodeAffinity', value: {{}}}}])
        + (object.spec.?affinity.?nodeAffinity.?{required}.hasValue()
            ? [] : [JSONPatch{{op: 'add', path: '{path}', value: {{'nodeSelectorTerms': [{{}}]}}}}])"""
    hostname = "'kubernetes.io/hostname'"
    other_nodes = f"{{'key': dyn({hostname}), 'operator': dyn('NotIn'), 'values': dyn({nodes})}}"
    term_path = f"'{path}/nodeSelectorTerms/' + string(index)"
    # A node must match only one of the terms, so each term gets the requirement. The policy may run twice.
    add_requirement = f"""
        object.spec.affinity.nodeAffinity.{required}.?nodeSelectorTerms.orValue([]).transformList(index, term,
            !term.?matchExpressions.orValue([]).exists(item,
                item.key == {hostname} && item.operator == 'NotIn' && item.?values.orValue([]) == {nodes}),
            has(term.matchExpressions)
                ? JSONPatch{{op: 'add', path: {term_path} + '/matchExpressions/-', value: {other_nodes}}}
                : JSONPatch{{op: 'add', path: {term_path} + '/matchExpressions', value: [{other_nodes}]}})"""
    return _mutating(
        kubernetes,
        "nodebake-placement-affinity",
        matchConstraints=_unprivileged("pods", "CREATE"),
        matchConditions=[{"name": "tolerates-control-planes", "expression": f"object.{tolerates}"}],
        reinvocationPolicy="IfNeeded",  # a webhook may add tolerations
        mutations=[
            {"patchType": "JSONPatch", "jsonPatch": {"expression": " ".join(patches.split())}}
            for patches in (add_missing_parents, add_requirement)
        ],
    )


def _refuse_bypasses(nodes: str, tolerates: str) -> list[Object]:
    """Return the policies against all ways around the affinity. The arguments are those of _add_affinity()."""
    node_name = "object.spec.?nodeName.orValue('')"
    pods = [
        {
            "expression": f"oldObject != null || !({node_name} in {nodes})",
            "message": f"cannot create the pod: its nodeName is a tainted control plane. {_REMEDY}",
        },
        {
            # The affinity of an existing pod cannot change.
            "expression": f"oldObject == null || {node_name} != '' || !object.{tolerates} || oldObject.{tolerates}",
            "message": "cannot add a toleration for control planes to a pending pod. Create the pod again with the"
            " toleration",
        },
    ]
    binding = {
        "expression": f"!(object.target.name in {nodes}) || {_IS_SCHEDULER}",
        "message": f"cannot bind the pod to a tainted control plane. {_REMEDY}",
    }
    # Provisioners create a volume on the node that this annotation names, even without a pod.
    selected = "metadata.?annotations[?key].orValue('')"
    claim = {
        "expression": f"{json.dumps(_SELECTED_NODE)}.all(key, !(object.{selected} in {nodes})"
        f" || (oldObject != null && oldObject.{selected} == object.{selected})) || {_IS_SCHEDULER}",
        "message": f"cannot select a tainted control plane for the volume. {_REMEDY}",
    }
    policies = []
    for name, constraints, validations in (
        ("pods", _unprivileged("pods", "CREATE UPDATE"), pods),
        ("bindings", _unprivileged("bindings pods/binding", "CREATE"), [binding]),
        ("volumes", _unprivileged("persistentvolumeclaims persistentvolumeclaims/status", "CREATE UPDATE"), [claim]),
    ):
        policies += _validating(f"nodebake-placement-{name}", matchConstraints=constraints, validations=validations)
    return policies


def _unprivileged(resources: str, operations: str) -> Object:
    """Return the matchConstraints for resources of the core group in namespaces that allow no privileged pods."""
    exemptions = [
        {"key": _LEVEL, "operator": "NotIn", "values": ["privileged"]},
        {"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": ["kube-system"]},
    ]
    return {"namespaceSelector": {"matchExpressions": exemptions}, "resourceRules": [_rule("", resources, operations)]}


def _has_label(key: str) -> Object:
    """Return an objectSelector, which matches if the object has the label before or after the request."""
    return {"matchExpressions": [{"key": key, "operator": "Exists"}]}


def _rule(group: str, resources: str, operations: str) -> Object:
    """Return a rule that matches all versions of an API group. Spaces separate the resources and the operations."""
    return {
        "apiGroups": [group],
        "apiVersions": ["*"],
        "resources": resources.split(),
        "operations": operations.split(),
    }


def _mutating(kubernetes: MinorVersion, name: str, **spec: Any) -> list[Object]:
    """Return a MutatingAdmissionPolicy, and the binding that applies the policy."""
    api_version = f"{GROUP}/{kubernetes.mutating_policies}"
    return [
        resource(api_version, "MutatingAdmissionPolicy", name, spec=spec),
        resource(api_version, "MutatingAdmissionPolicyBinding", name, spec={"policyName": name}),
    ]


def _validating(name: str, **spec: Any) -> list[Object]:
    """Return a ValidatingAdmissionPolicy, and the binding that enforces the policy."""
    binding = {"policyName": name, "validationActions": ["Deny"]}
    return [
        resource(f"{GROUP}/v1", "ValidatingAdmissionPolicy", name, spec=spec),
        resource(f"{GROUP}/v1", "ValidatingAdmissionPolicyBinding", name, spec=binding),
    ]
