"""Compare the rendered templates of the sample clusters with the files in tests/golden/<cluster>/<role>/.

A change of a template shows there what changes on the machines.
To accept it: pytest --update-golden tests/unit/builder/render
"""

import difflib
import shutil
from datetime import UTC, datetime

import pytest

from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.render.overlays import IDENTITY, OVERLAYS
from tests.conftest import ROOT
from tests.support.machines.layout import node_files, payload

GOLDEN = ROOT / "tests" / "golden"
NOW = datetime(2027, 1, 1, tzinfo=UTC)
CLUSTERS = [
    validation.load(ROOT / f"recipes/clusters/{name}.yaml", now=NOW) for name in ("external-etcd", "ha", "single")
]
MACHINES = [
    pytest.param(cluster, next(node for node in cluster.nodes if node.role == role), id=f"{cluster.name}/{role}")
    for cluster in CLUSTERS
    for role in sorted({node.role for node in cluster.nodes})
]


def rendered(cluster: Cluster, node: Node) -> dict[str, str]:
    """Return the text of each file that comes from a template, by path on the machine."""
    templates = {
        "/" + path.relative_to(OVERLAYS).as_posix().partition("/")[2].removesuffix(IDENTITY).removesuffix(".j2")
        for path in OVERLAYS.rglob("*.j2")
    }
    files = {file.path: file.data for file in [*payload(cluster, node.role), *node_files(cluster, node)]}
    return {path: data.decode() for path, data in files.items() if path in templates and data is not None}


@pytest.mark.parametrize(("cluster", "node"), MACHINES)
def test_templates_render_the_reviewed_files(cluster: Cluster, node: Node, request: pytest.FixtureRequest) -> None:
    folder = GOLDEN / cluster.name / node.role
    files = rendered(cluster, node)
    if request.config.getoption("--update-golden"):
        shutil.rmtree(folder, ignore_errors=True)
        for path, text in files.items():
            target = folder / path.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(text)
    reviewed = {f"/{path.relative_to(folder)}": path.read_text() for path in folder.rglob("*") if path.is_file()}
    changes = [
        line
        for path in sorted(files.keys() | reviewed.keys())
        for line in difflib.unified_diff(
            reviewed.get(path, "").splitlines(), files.get(path, "").splitlines(), f"reviewed {path}", path, lineterm=""
        )
    ]
    assert not changes, "\n".join([*changes, "", "To accept this: pytest --update-golden tests/unit/builder/render"])
