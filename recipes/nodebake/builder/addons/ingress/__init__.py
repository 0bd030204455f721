"""The add-on `ingress`."""

from nodebake.builder.addons.addon import Addon
from nodebake.builder.addons.ingress import objects, rules
from nodebake.protocol.machine.ports import Port

ADDON = Addon(
    key="ingress",
    component=objects.NAME,
    namespace=objects.HOME,
    is_enabled=lambda cluster: cluster.ingress,
    objects=objects.objects,
    is_replaced_by=objects.is_replaced_by,
    findings=rules.findings,
    group=objects.GATEWAY,
    service_ports=tuple(Port("TCP", number, "ingress") for number in objects.PORTS.values()),
)
