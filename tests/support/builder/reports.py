"""Write reports without components, and read reports."""

import json
from pathlib import Path
from xml.etree import ElementTree

from nodebake.builder.site.context import Build
from nodebake.builder.sources import records
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.tasks.steps.report import Report
from nodebake.builder.util import atomic
from tests.support.builder.build_host import Host, lock_openssl

ZONES = """\
apiVersion: nodebake/v1
name: factory
machineNetwork: {subnet: 10.20.0.0/22, interface: eno1, ntp: [10.20.0.2]}
nodes:
  - {name: control-1, role: control-plane, address: 10.20.0.11, labels: {topology.kubernetes.io/zone: north}}
  - {name: control-2, role: control-plane, address: 10.20.0.12, labels: {topology.kubernetes.io/zone: south}}
  - {name: control-3, role: control-plane, address: 10.20.0.13, labels: {topology.kubernetes.io/zone: west}}
pools:
  - {name: north, role: worker, count: 48, firstAddress: 10.20.1.1, labels: {topology.kubernetes.io/zone: north}}
  - {name: south, role: worker, count: 48, firstAddress: 10.20.2.1, labels: {topology.kubernetes.io/zone: south}}
  - {name: gpu, role: worker, count: 24, firstAddress: 10.20.3.1, labels: {topology.kubernetes.io/zone: west}}
"""


def write(folder: Path, cluster_file: str, *, openssl: str = "3.5.1") -> Build:
    """Run the step Report for the text of a cluster file. Each bill of materials has only this version of OpenSSL."""
    host = Host(folder)
    build = host.create_build(host.file("c.yaml", cluster_file))
    lock_openssl(build.cluster.file, openssl)
    prepare_build(build)
    package = {"type": "library", "name": "openssl", "version": openssl, "purl": "pkg:deb/debian/openssl"}
    for role, arch in build.cluster.payloads:
        for path in (build.paths.payload_sbom(role, arch), build.paths.os_sbom(arch)):
            atomic.write(path, json.dumps({"components": [package]}).encode())
            records.remember(path, build.record_digests)
    Report(build).run(None)
    return build


def texts(report: Path, section: str, tag: str = "tr") -> list[str]:
    """Return the text of each element with this tag in a section."""
    elements = ElementTree.parse(report).findall(f".//*[@id='{section}']//{{*}}{tag}")  # noqa: S314 - our own file
    return [" ".join(" ".join(element.itertext()).split()) for element in elements]
