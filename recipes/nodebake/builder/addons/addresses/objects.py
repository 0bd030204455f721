"""MetalLB in layer 2 mode: each LoadBalancer Service gets an address, and one node answers ARP requests for it."""

import json

from nodebake.builder.addons import parts
from nodebake.builder.addons.parts import READ, Inputs
from nodebake.builder.model.cluster import AddressRange, Cluster
from nodebake.builder.model.resources import resource, rule
from nodebake.builder.util.compact_json import Object

HOME = "nodebake-addresses"
_GROUP = "metallb.io"
CONTROLLER = "metallb-controller"
_SPEAKER = "metallb-speaker"
_HEALTH = {"path": "/healthz", "port": 17472}
_WRITE = f"{READ} create delete patch update"
_SETTINGS = "bfdprofiles bgpadvertisements bgppeers communities ipaddresspools l2advertisements"
# Both programs have these rules and arguments.
_EVERYWHERE = [
    rule("", "namespaces nodes services", READ),
    rule("", "events", "create patch"),
    rule(_GROUP, "configurationstates servicel2statuses", READ),
]
_AT_HOME = [
    rule("", "configmaps pods secrets", READ),
    rule(_GROUP, f"{_SETTINGS} servicebgpstatuses", READ),
    rule(_GROUP, "configurationstates configurationstates/status", _WRITE),
]
_ARGUMENTS = [f"--namespace={HOME}", "--port=0"]


def is_replaced_by(item: Object) -> bool:
    metadata = item["metadata"]
    is_speaker = item["kind"] == "DaemonSet" and "speaker" in metadata["name"] and "metallb" in json.dumps(metadata)
    return is_speaker and metadata.get("namespace") != HOME


def objects(inputs: Inputs) -> list[Object]:
    return [
        parts.namespace(HOME, "privileged"),  # speakers use the node's network
        *_controller(inputs),
        *_speakers(inputs),
        *(item for addresses in inputs.cluster.service_addresses for item in _pool(inputs.cluster, addresses)),
    ]


def _controller(inputs: Inputs) -> list[Object]:
    everywhere = [*_EVERYWHERE, rule("", "services/status", "update")]
    at_home = [
        *_AT_HOME,
        rule("", "secrets", "create"),  # the key with which speakers authenticate each other
        rule("apps", "deployments", "get"),
        rule(_GROUP, "ipaddresspools/status", "update"),
    ]
    # No webhook: the build host has checked the addresses, and they can be applied before the controller runs.
    arguments = [*_ARGUMENTS, "--webhook-mode=disabled", f"--deployment={CONTROLLER}", "--ml-secret-name=memberlist"]
    main = parts.container(CONTROLLER, inputs, _HEALTH, args=arguments, env=_variables(POD_NAME="metadata.name"))
    return [
        *parts.account(CONTROLLER, HOME, everywhere, at_home),
        *parts.deployment(HOME, main, 1, **parts.on_control_planes(inputs.cluster)),
    ]


def _speakers(inputs: Inputs) -> list[Object]:
    everywhere = [*_EVERYWHERE, rule("discovery.k8s.io", "endpointslices", READ)]
    at_home = [*_AT_HOME, rule(_GROUP, "servicel2statuses servicel2statuses/status", _WRITE)]
    # Every node has this account's token. Without a quota, a stolen node could fill etcd.
    most = str(1000 + 2 * inputs.cluster.scale)
    quota = {"hard": {f"count/{kind}.{_GROUP}": most for kind in ("configurationstates", "servicel2statuses")}}
    main = parts.container(
        _SPEAKER,
        inputs,
        {**_HEALTH, "host": "127.0.0.1"},
        security={**parts.AS_ROOT, "capabilities": {"drop": ["ALL"], "add": ["NET_RAW"]}},  # for ARP
        args=[*_ARGUMENTS, f"--ml-labels=app.kubernetes.io/name={_SPEAKER}", "--ml-secret-key-path=/memberlist"],
        env=_variables(POD_NAME="metadata.name", NODE_NAME="spec.nodeName", ML_BIND_ADDR="status.podIP"),
        volumeMounts=[
            {"name": "memberlist", "mountPath": "/memberlist", "readOnly": True},
            {"name": "interfaces", "mountPath": "/etc/metallb", "readOnly": True},
        ],
    )
    volumes = [
        {"name": "memberlist", "secret": {"secretName": "memberlist"}},
        {"name": "interfaces", "configMap": {"name": "interfaces"}},
    ]
    of_pods = json.dumps({"announcedInterfacesToExclude": ["^(cali|cilium|cni|flannel|lxc|veth)", "^lo$"]})
    return [
        *parts.account(_SPEAKER, HOME, everywhere, at_home),
        resource("v1", "ResourceQuota", "statuses", namespace=HOME, spec=quota),
        resource("v1", "ConfigMap", "interfaces", namespace=HOME, data={"excludel2.yaml": of_pods}),
        parts.daemon_set(HOME, main, hostNetwork=True, tolerations=[{"operator": "Exists"}], volumes=volumes),
    ]


def _pool(cluster: Cluster, addresses: AddressRange) -> list[Object]:
    """Return a pool, and its advertisement by the nodes that are in the same network."""
    name = f"from-{addresses.first}"
    api = f"{_GROUP}/v1beta1"
    nodes = [
        node.name
        for node in cluster.kubelets
        if any(addresses.first in address.network for address in node.interface_addresses)
    ]
    advertisement: Object = {"ipAddressPools": [name]}
    if len(nodes) < len(cluster.kubelets):
        by_name = {"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}
        advertisement["nodeSelectors"] = [{"matchExpressions": [by_name]}]
    return [
        resource(api, "IPAddressPool", name, namespace=HOME, spec={"addresses": [str(addresses)]}),
        resource(api, "L2Advertisement", name, namespace=HOME, spec=advertisement),
    ]


def _variables(**fields: str) -> list[Object]:
    return [
        {"name": f"METALLB_{name}", "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in fields.items()
    ]
