"""Three sites of one machine each, which share a base file."""

from tests.conftest import Project
from tests.lab.harness.virtual import access

SITES = ("north", "south", "west")
MACHINE = "only"
BASE = """\
apiVersion: nodebake/v1
machineNetwork: {subnet: 192.168.10.0/24}
addons: {metricsServer: false, networkPolicy: false, localStorage: false}
images: [busybox.tar]
"""
SITE = """\
base: ../base.yaml
name: {name}
nodes: [{{name: only, role: control-plane, address: 192.168.10.1{number}, mac: "52:54:00:00:10:0{number}"}}]
"""


def build_first_isos(project: Project) -> None:
    """Write base.yaml and the directory `sites`, and build all sites."""
    root = project.clusters
    (root / "base.yaml").write_text(BASE + access())
    (root / "sites").mkdir()
    for number, name in enumerate(SITES, 1):
        (root / f"sites/{name}.yaml").write_text(SITE.format(name=name, number=number))
    project.remember("sites")
    project.doit(f"cluster={root / 'sites'}")
