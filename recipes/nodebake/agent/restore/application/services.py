"""Give a restored Service the addresses and the node ports that it had. Clients outside the cluster may know them."""

from __future__ import annotations

from collections.abc import Mapping

from nodebake.protocol.types import Json

from ...controller.inventory import title
from ...kube.client import Api


def holders(api: Api) -> dict[str, str]:
    """Return each address and node port that is in use -> the title of its Service. Raise ApiError or OSError."""
    services = ({**item, "apiVersion": "v1", "kind": "Service"} for item in api.items("/api/v1/services"))
    return {name: title(service) for service in services for name in _allocations(service["spec"])}


def with_allocations(item: Json, allocated: Json, used: Mapping[str, str], *, is_new: bool) -> tuple[Json, list[str]]:
    """Return the Service to write, and a line for each allocation that it does not get back.

    Args:
        item: The saved Service.
        allocated: See State.allocated.
        used: The result of holders().
        is_new: The Service is missing. One that exists keeps what it has, because its clients may be using that.
    """
    own = title(item)
    taken = [name for name in _allocations(allocated) if used.get(name, own) != own]
    lines = [f"{own} does not get its {name} back, because {used[name]} has it" for name in taken]
    if not is_new:
        changed = [name for name in _allocations(allocated) if name not in used]
        return item, lines + [f"{own} exists, and does not get its {name} back" for name in changed]
    spec = dict(item["spec"])
    if not any(f"address {address}" in taken for address in allocated.get("clusterIPs", ())):
        spec |= {key: allocated[key] for key in ("clusterIP", "clusterIPs", "ipFamilies") if key in allocated}
    if (number := allocated.get("healthCheckNodePort")) and f"node port {number}" not in taken:
        spec["healthCheckNodePort"] = number
    if "ports" in spec:
        pairs = zip(spec["ports"], allocated["ports"], strict=True)
        spec["ports"] = [port if f"node port {old.get('nodePort')}" in taken else old for port, old in pairs]
    return {**item, "spec": spec}, lines


def _allocations(spec: Json) -> list[str]:
    numbers = [spec.get("healthCheckNodePort"), *(port.get("nodePort") for port in spec.get("ports", ()))]
    addresses = [f"address {address}" for address in spec.get("clusterIPs", ()) if address != "None"]
    return addresses + [f"node port {number}" for number in dict.fromkeys(numbers) if number]
