"""The add-on `serviceAddresses`."""

from nodebake.builder.addons.addon import Addon
from nodebake.builder.addons.addresses import objects, rules
from nodebake.protocol.machine.ports import Port

ADDON = Addon(
    key="serviceAddresses",
    component="metallb",
    namespace=objects.HOME,
    is_enabled=lambda cluster: bool(cluster.service_addresses),
    objects=objects.objects,
    is_replaced_by=objects.is_replaced_by,
    findings=rules.findings,
    group="metallb.io",
    control_plane_images=(objects.CONTROLLER,),
    node_ports=(Port("TCP, UDP", 7946, "MetalLB's speakers"),),
)
