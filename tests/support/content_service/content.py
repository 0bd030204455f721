"""Run the content services of a cluster's control planes on loopback addresses."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from nodebake.agent.content.client import Client, client_context
from nodebake.agent.host.files import set_link, write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.client_certificates import Authority, issue
from nodebake.builder.artifacts import served_images
from nodebake.builder.credentials import machine_certificates
from nodebake.builder.credentials.profiles import CONTENT_CA, PKI
from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Image
from nodebake.protocol import paths
from nodebake.protocol.images import image_catalog
from tests.support.machines.layout import Layout, Running


@contextmanager
def serving(machine: Layout) -> Iterator[Running]:
    with machine.running("nodebake-content.service", f"--address={machine.node.address}") as service:
        service.until("serving")
        yield service
        assert "Traceback" not in service.said, service.said


def add_generation(root: Path, images: Sequence[Image], served: Mapping[Arch, Sequence[Image]]) -> Path:
    """Put the catalog and the blobs of a new generation on a machine, and return the generation's tree."""
    system = System(root)
    [catalog], blobs = served_images.for_payload(images, served)
    system.path(paths.BLOBS).mkdir(parents=True, exist_ok=True)
    for blob in blobs:
        with system.path(f"{paths.BLOBS}/{blob.part.digest}").open("wb") as out:
            blob.copy_to(out)
    tree = system.path(f"{paths.GENERATIONS}/{time.monotonic_ns()}/tree")
    write_atomic(tree / image_catalog.FILE, catalog.data or b"")
    return tree


def switch_to(root: Path, tree: Path) -> None:
    """Make the catalog of a generation the current catalog."""
    set_link(System(root).path(paths.CURRENT_PAYLOAD) / image_catalog.FILE, str(tree / image_catalog.FILE))


def certificate(machine: Layout, user: str) -> Path:
    """Return a file with a client certificate of the cluster's main CA, and its key."""
    authority = Authority(*(machine.path(f"{PKI}/kubernetes-ca.{kind}") for kind in ("crt", "key")))
    file = machine.path(f"{user}.pem")
    now = datetime.now(UTC)
    file.write_bytes(issue(authority, user, None, now - timedelta(hours=1), now + timedelta(hours=1)))
    return file


def machine_certificate(plane: Layout, name: str) -> Path:
    """Return a file with the machine certificate and key that a machine of the same cluster has with thin media."""
    [node] = (node._replace(media="thin") for node in plane.cluster.nodes if node.name == name)
    file = plane.path(f"{name}/machine.pem")
    write_atomic(file, machine_certificates.for_node(plane.cluster, node, plane.secrets)[0].data or b"")
    return file


def machine_client(plane: Layout, name: str) -> Client:
    """Return a client with a machine certificate."""
    context = client_context(machine_certificate(plane, name), authority=plane.path(CONTENT_CA))
    return Client(str(plane.node.address), context, 60)


def client(machine: Layout, user: str = "root", token: str = "") -> Client:
    """Return a client. user: "root" of a control plane, "" for none, or the name in a certificate"""
    if user == "root":
        files = [machine.path(f"{PKI}/content.{kind}") for kind in ("crt", "key")]
    elif user:
        files = [certificate(machine, user)]
    else:
        files = []
    return Client(str(machine.node.address), client_context(*files, authority=machine.path(CONTENT_CA)), 60, token)
