"""Traefik as the controller for Ingress and the Gateway API, behind one LoadBalancer Service."""

from math import ceil

from nodebake.builder.addons import parts
from nodebake.builder.addons.parts import READ, Inputs
from nodebake.builder.model.resources import LOW_PORTS, resource, rule
from nodebake.builder.util.compact_json import Object

NAME = "traefik"
HOME = "nodebake-ingress"
GATEWAY = "gateway.networking.k8s.io"
_WITH_STATUS: tuple[str, ...] = ("backendtlspolicies", "gatewayclasses", "gateways", "grpcroutes", "httproutes")
_WITH_STATUS += ("listenersets", "tcproutes", "tlsroutes", "udproutes")  # for later minor versions of Traefik
PORTS = {"web": 80, "websecure": 443}  # the same in the pod, because Traefik compares them with a Gateway's ports


def is_replaced_by(item: Object) -> bool:
    metadata = item["metadata"]
    is_traefik = item["kind"] in ("DaemonSet", "Deployment") and f"-{metadata['name']}".endswith(f"-{NAME}")
    return is_traefik and metadata.get("namespace") != HOME


def objects(inputs: Inputs) -> list[Object]:
    rules = [
        rule("", "configmaps namespaces nodes secrets services", READ),
        rule("discovery.k8s.io", "endpointslices", READ),
        rule("networking.k8s.io", "ingressclasses ingresses", READ),
        rule("networking.k8s.io", "ingresses/status", "update"),
        rule(GATEWAY, " ".join([*_WITH_STATUS, "referencegrants"]), READ),
        rule(GATEWAY, " ".join(f"{kind}/status" for kind in _WITH_STATUS), "update"),
    ]
    arguments = [
        "--global.checkNewVersion=false",
        "--ping",
        *(f"--entryPoints.{name}.address=:{port}" for name, port in PORTS.items()),
        # Serve on until the address has moved to another node.
        *(f"--entryPoints.{name}.transport.lifeCycle.requestAcceptGraceTimeout=5s" for name in PORTS),
        "--entryPoints.websecure.http.tls=true",
        f"--providers.kubernetesIngress.ingressEndpoint.publishedService={HOME}/{NAME}",
        f"--providers.kubernetesGateway.statusAddress.service.namespace={HOME}",
        f"--providers.kubernetesGateway.statusAddress.service.name={NAME}",
    ]
    main = parts.container(NAME, inputs, {"path": "/ping", "port": 8080}, args=arguments)
    replicas = _replicas(sum(not node.taints for node in inputs.cluster.kubelets))
    networks = {frozenset(address.network for address in node.interface_addresses) for node in inputs.cluster.kubelets}
    service = {
        "type": "LoadBalancer",
        # Local keeps the addresses of clients. But it needs a replica in the network of the Service's address.
        "externalTrafficPolicy": "Local" if len(networks) == 1 else "Cluster",
        "selector": parts.selector(NAME),
        "ports": [{"name": name, "port": port} for name, port in PORTS.items()],
    }
    ingress_class = {"controller": "traefik.io/ingress-controller"}
    return [
        parts.namespace(HOME, "restricted"),
        *parts.account(NAME, HOME, rules),
        *parts.deployment(HOME, main, replicas, securityContext={"sysctls": [LOW_PORTS]}),
        resource("v1", "Service", NAME, namespace=HOME, spec=service),
        parts.as_default(resource("networking.k8s.io/v1", "IngressClass", NAME, spec=ingress_class)),
        resource(f"{GATEWAY}/v1", "GatewayClass", NAME, spec={"controllerName": "traefik.io/gateway-controller"}),
    ]


def _replicas(nodes: int) -> int:
    """Return one replica for each 100 nodes that run workloads, and at least two if possible."""
    return max(1, min(nodes, 2), ceil(nodes / 100))
