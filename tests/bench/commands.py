"""Time each `doit` command that needs no lab, for a usual site and for one that is ten times as large."""

import re
import tempfile
from collections.abc import Sequence
from pathlib import Path

from pyrage import x25519

from nodebake.builder.sources import binaries, golang
from nodebake.builder.sources.components import load_components
from tests.bench import loop
from tests.bench.comparison import RESULTS
from tests.bench.sites import with_own_cache
from tests.bench.stopwatch import SIZES, Case, Reference, Shell, Stopwatch
from tests.conftest import copy_project
from tests.support.applications import charts
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import add_cluster
from tests.support.updates.software_changes import write_image

MACHINES = 6
OBJECTS = 20
IMAGE_BYTES = 20_000_000

_CLUSTER = """\
apiVersion: nodebake/v1
name: site
machineNetwork: {{subnet: 192.168.10.0/24, interface: eno1, ntp: [192.168.10.2]}}
images: [app.tar]
extraObjects: [objects.yaml]
kubelet: {{maxPods: 100}}
pools:
  - {{name: control, role: control-plane, count: 3, firstAddress: 192.168.10.11}}
  - {{name: worker, role: worker, count: {workers}, firstAddress: 192.168.10.21, media: {{type: thin}}}}
"""
_OBJECT = "---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: text-{0}, namespace: default}}, data: {{a: b}}}}\n"
_NEW = "subnet=192.168.10.0/24 interface=eno1 workers=$WORKERS"
_EDIT = "sed -i 's/maxPods: 100/maxPods: 90/' $CLUSTER"
_EMPTY_CACHE = "mv build/downloads exported-cache; mkdir build/downloads"
_APT = Reference("apt", "apt-get -o Dir::State::lists=$PWD/lists -o Dir::Cache=$PWD/lists update")
_VARIABLES = """
EXPORT=build/site-export.tar
SHA256=$(if [ -d build/site.exports ]; then ls -t build/site.exports | head -1; fi)
"""


def _hash(files: str) -> Reference:
    return Reference("hash", f"openssl dgst -sha256 {files}")


def _copy(files: str) -> Reference:
    return Reference("copy", f"mkdir copies; cp {files} copies; sync copies/*; rm -r copies")


CASES = (
    Case("doit help"),
    Case("doit --version"),
    Case("doit completion bash"),
    Case(f"doit new other {_NEW}"),
    Case("doit list"),
    Case("doit schema"),
    Case("doit validate"),
    Case("doit admin", note="with new keys"),
    Case("doit binaries"),
    Case("doit packages"),
    Case("doit charts"),
    Case("doit images", _hash("recipes/clusters/app.tar")),
    Case("doit os"),
    Case("doit payload"),
    Case("doit volume", _copy("build/site/payloads/payloads.iso")),
    Case("doit boot"),
    Case("doit report"),
    Case("doit node:control-1", _copy("build/site/{nodes,seeds}/control-1.*")),
    Case("doit run", _copy("build/site/{nodes,seeds}/{control-[23],worker-*}.*"), "the rest", is_required=True),
    Case("doit", note="with nothing to do"),
    Case("doit disk:control-1", _copy("build/site/disks/control-1.*")),
    Case("doit info"),
    Case("doit reveal worker-1"),
    Case("doit verify build/site/seeds/*.iso", _hash("build/site/seeds/*.iso")),
    Case("doit outdated source=modules", _APT, before="mkdir -p lists/partial"),
    Case("doit diff", note="an edited setting", before=_EDIT),
    Case("doit update os=locked", note="that setting", before=_EDIT),
    Case("doit rekey worker-1"),
    Case("doit decrypt"),
    Case("doit encrypt $RECIPIENT"),
    Case("doit clean"),
    Case("doit export os=locked", _copy("$EXPORT"), "again", before="doit export os=locked", is_required=True),
    Case("doit import $EXPORT $SHA256", _copy("$EXPORT"), before=_EMPTY_CACHE),
)


def main(build_host: str, names: Sequence[str] = (), sizes: Sequence[int] = SIZES) -> None:
    """Print each time when it is known, and then the table. Write the table to build/bench/commands.md."""
    stopwatch = Stopwatch(CASES, names)
    RESULTS.mkdir(parents=True, exist_ok=True)
    for size in sizes:
        with tempfile.TemporaryDirectory(prefix="project-", dir=RESULTS) as folder:
            stopwatch.run(_site(Path(folder), size), size)
    stopwatch.report("commands", build_host)


def _site(folder: Path, size: int) -> Shell:
    """Write a site that has not been built yet. Its downloads are in the cache."""
    project = with_own_cache(copy_project(folder))
    workers = MACHINES * size - 3
    site = add_cluster(project, "site", _CLUSTER.format(workers=workers))
    write_image(site, "app", IMAGE_BYTES * size)
    site.file.with_name("objects.yaml").write_text("".join(map(_OBJECT.format, range(OBJECTS * size))))
    edit(site.file, loop.write_charts(site, size))
    charts.publish_helm(project, folder / "mirror")
    variables = {
        "WORKERS": workers,
        "RECIPIENT": x25519.Identity.generate().to_public(),
        "GOPROXY": _module_lists(folder / "modules").as_uri(),
        "GOSUMDB": "off",
        "GOMODCACHE": folder / "module-cache",  # the real cache must not get the stand-ins
    }
    shell = Shell.of(project, site.name, variables)
    shell.run("doit validate --fetch mirror=$PWD/mirror")
    return Shell(folder, shell.setup + _VARIABLES)


def _module_lists(folder: Path) -> Path:
    """Write the lists of versions that `doit outdated` would get from Go's module proxy, and return their folder."""
    for component in load_components().values():
        if component.modules:
            go_mod = (binaries.MODULES / component.name / "go.mod").read_text()
            module = golang.module_of(component.modules.packages[component.files[0]], go_mod)
            versions = folder / module / "@v"
            versions.mkdir(parents=True, exist_ok=True)
            version = re.findall(rf"\s{re.escape(module)} (v\S+)", go_mod)[0]
            (versions / "list").write_text(f"{version}\n")
            (versions / f"{version}.info").write_text(f'{{"Version": "{version}"}}')
            (versions / f"{version}.mod").write_text(f"module {module}\n")
    return folder
