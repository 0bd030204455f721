"""Fill the caches that the tests with containers need, so that their times do not include compiling.

As root: python -m tests.lab.prepare [NAME...]
"""

import argparse
import tempfile
from collections.abc import Callable
from pathlib import Path

from tests.lab.applications import notes, nvidia, third_party
from tests.lab.backup import plant
from tests.lab.dependencies import dynamic_binaries
from tests.lab.harness import rootfs
from tests.lab.harness.scenario import Baker, Debian12, Debian13, Debian14
from tests.lab.kubernetes.kubernetes_versions import CURRENT, NEWEST, OLD, OLDEST, bake_at
from tests.lab.security import benchmark, openscap
from tests.support import upstream


def _systems(_: Path) -> None:
    for kind in (Debian12, Debian13, Debian14):
        rootfs.obtain(kind.root)


def _applications(folder: Path) -> None:
    for name in ("podinfo", "podcli"):
        upstream.program("podinfo", name)
    third_party.postgresql(folder)


def _cloudnative_pg(folder: Path) -> None:
    third_party.postgresql_15_image(folder / "postgresql.tar")
    for version in (plant.NEW, plant.OLD):
        upstream.cloudnative_pg(version.operator)


def _nvidia(folder: Path) -> None:
    nvidia.driver(folder / "driver")
    nvidia.plugin_image(folder / "plugin.tar")


def _helm(folder: Path) -> None:
    baker = Baker(folder)
    baker.write("single", "helmCharts: []")
    baker.run("single", "binaries")


def _kubernetes_versions(folder: Path) -> None:
    baker = Baker(folder)
    for version in (OLDEST, OLD, CURRENT, NEWEST):
        bake_at(baker, version)


# Each function gets a temporary folder.
_CACHES: dict[str, Callable[[Path], object]] = {
    "systems": _systems,
    "kube-bench": lambda _: benchmark.obtain(),
    "openscap": lambda _: openscap.obtain(),
    "applications": _applications,
    "notes": notes.write_images,
    "cert-manager": third_party.cert_manager_images,
    "cloudnative-pg": _cloudnative_pg,
    "prometheus-operator": third_party.prometheus_operator,
    "nvidia": _nvidia,
    "multus": third_party.multus,
    "kube-router": third_party.kube_router,
    "addons": lambda folder: Baker(folder)("addons"),
    "helm": _helm,
    "kubernetes-versions": _kubernetes_versions,
    "dynamic-binaries": lambda _: dynamic_binaries.obtain(),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(_CACHES)} (default: all)")
    names = parser.parse_args().names or list(_CACHES)
    if unknown := set(names) - set(_CACHES):
        parser.error(f"unknown names: {', '.join(sorted(unknown))}")
    for name in names:
        print(f"preparing {name}", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            _CACHES[name](Path(folder))


if __name__ == "__main__":
    main()
