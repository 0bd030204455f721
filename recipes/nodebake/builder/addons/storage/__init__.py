"""The add-on `localStorage`."""

from nodebake.builder.addons.addon import Addon
from nodebake.builder.addons.storage import objects, rules

ADDON = Addon(
    key="localStorage",
    component=objects.NAME,
    namespace=objects.HOME,
    is_enabled=lambda cluster: bool(cluster.local_storage),
    objects=objects.objects,
    is_replaced_by=objects.is_replaced_by,
    findings=rules.findings,
    control_plane_images=(objects.NAME,),
    shell_images=(objects.HELPER,),
)
