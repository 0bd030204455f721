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
    kinds={
        "metallb.io/v1beta1": (
            "BFDProfile BGPAdvertisement BGPPeer Community ConfigurationState IPAddressPool L2Advertisement"
            " ServiceBGPStatus ServiceL2Status"
        ),
        "metallb.io/v1beta2": "BGPPeer",
    },
    control_plane_images=(objects.CONTROLLER,),
    node_ports=(Port("TCP, UDP", 7946, "MetalLB's speakers"),),
)
