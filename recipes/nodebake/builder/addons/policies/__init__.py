"""The add-on `networkPolicy`."""

from nodebake.builder.addons.addon import Addon
from nodebake.builder.addons.policies import objects, rules

ADDON = Addon(
    key="networkPolicy",
    component="kube-network-policies",
    namespace=objects.HOME,
    is_enabled=lambda cluster: cluster.network_policy,
    objects=objects.objects,
    is_replaced_by=objects.is_replaced_by,
    findings=rules.findings,
)
