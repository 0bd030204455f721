"""The add-on `metricsServer`."""

from nodebake.builder.addons.addon import Addon
from nodebake.builder.addons.metrics import objects
from nodebake.protocol.machine.ports import KUBELET

ADDON = Addon(
    key="metricsServer",
    component=objects.NAME,
    namespace=objects.HOME,
    is_enabled=lambda cluster: cluster.metrics,
    objects=objects.objects,
    is_replaced_by=objects.is_replaced_by,
    control_plane_images=(objects.NAME,),
    pod_ports=(KUBELET._replace(purpose="kubectl top"),),
)
