"""The interface of an add-on."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from nodebake.builder.addons.parts import Inputs
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.findings import Finding, Loc
from nodebake.builder.util.compact_json import Object
from nodebake.protocol.machine.ports import Port


class Declaration(NamedTuple):
    """The facts about a cluster file that a Cluster lacks.

    Attributes:
        entries: Location of each node and pool -> its first machine.
        explicit: Field of the section `addons` -> value, without the fields that the file omits.
    """

    entries: Mapping[Loc, Node]
    explicit: Mapping[str, object]


@dataclass(frozen=True, eq=False)
class Addon:
    """One add-on.

    Attributes:
        key: The key of the cluster file that enables the add-on.
        component: Its name in components.yaml.
        namespace: Contains the add-on's objects and nothing else, so that it can be deleted with the add-on.
        is_enabled: Returns whether a cluster has the add-on.
        objects: Returns its Kubernetes objects.
        is_replaced_by: Returns whether an operator's object belongs to another installation of the component.
        findings: Yields errors and warnings about the cluster file. It also runs for a disabled add-on.
        group: The API group of its custom kinds. The kinds depend on the version, and are known only after a download.
        control_plane_images: Images that workers never run, so that a stolen worker does not get their permissions.
        shell_images: Names of further images, which contain only BusyBox's shell.
        node_ports: Ports that nodes open to each other.
        pod_ports: Ports that nodes open to each other and to pods.
        service_ports: Ports of its LoadBalancer Services.
    """

    key: str
    component: str
    namespace: str
    is_enabled: Callable[[Cluster], bool]
    objects: Callable[[Inputs], list[Object]]
    is_replaced_by: Callable[[Object], bool]
    findings: Callable[[Cluster, Declaration], Iterable[Finding]] = field(default=lambda cluster, declaration: ())
    group: str | None = None
    control_plane_images: tuple[str, ...] = ()
    shell_images: tuple[str, ...] = ()
    node_ports: tuple[Port, ...] = ()
    pod_ports: tuple[Port, ...] = ()
    service_ports: tuple[Port, ...] = ()
