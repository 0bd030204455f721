"""Write the unchanged manifests of real applications, and images with the names that the manifests use.

The images are built here, from the applications' sources or from Debian's packages, so that no registry is needed.
Each function writes NAME.yaml and NAME.tar files into a folder.
"""

from __future__ import annotations

import re
import shutil
import tempfile
from pathlib import Path

from recipes.lab import host, rootfs
from recipes.sources.oci.reference import containerd_name
from tests.lab.workload import write_image
from tests.support import upstream

_POSTGRESQL = rootfs.Root(("postgresql",), (f"--keyring={host.KEYRING}", "--format=directory", "--variant=essential"))
# Like the official image, it starts as root, takes over the volume, and reads its settings from the environment.
_START_POSTGRESQL = """
PATH=$PATH:$(echo /usr/lib/postgresql/*/bin)
as_postgres="setpriv --reuid=postgres --regid=postgres --clear-groups"
install -d -o postgres -m 700 "$PGDATA" /run/postgresql
if [ ! -e "$PGDATA/PG_VERSION" ]; then
  echo "$POSTGRES_PASSWORD" >/tmp/password
  $as_postgres initdb --username="$POSTGRES_USER" --pwfile=/tmp/password
  echo "CREATE DATABASE $POSTGRES_DB" | $as_postgres postgres --single postgres
  echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
fi
exec $as_postgres postgres -h '*'
"""


def podinfo(folder: Path) -> None:
    for name in ("deployment", "service", "hpa"):
        shutil.copyfile(upstream.sources("podinfo") / f"kustomize/{name}.yaml", folder / f"podinfo-{name}.yaml")
    files = {f"bin/{name}": upstream.program("podinfo", name) for name in ("podinfo", "podcli")}
    write_image(folder / "podinfo.tar", "ghcr.io/stefanprodan/podinfo:6.9.2", files, WorkingDir="/bin", User="100")


def postgresql(folder: Path, kubectl: Path) -> None:
    """Write the database of Kubeflow's Katib, because the PostgreSQL project publishes no manifests."""
    with tempfile.TemporaryDirectory() as temporary:
        for name in ("namespace", "postgres"):
            shutil.copytree(upstream.sources("katib") / "manifests/v1beta1/components" / name, Path(temporary, name))
        Path(temporary, "kustomization.yaml").write_text("{namespace: kubeflow, resources: [namespace, postgres]}")
        host.run([kubectl, "kustomize", temporary, "--output", folder / "postgresql.yaml"])
    root = rootfs.obtain(_POSTGRESQL)
    command = ["sh", "-ec", _START_POSTGRESQL]
    files = {path.name: path for path in root.iterdir() if path.name != "dev"}
    name = "docker.io/library/postgres:14.5-alpine"
    write_image(folder / "postgresql.tar", name, files, Cmd=command, StopSignal="SIGINT")


def cert_manager(folder: Path) -> None:
    version = cert_manager_manifest(folder, "cert-manager 1.11")
    for name in ("controller", "webhook", "cainjector", "acmesolver"):
        reference = f"quay.io/jetstack/cert-manager-{name}:{version}"
        program = upstream.program("cert-manager 1.11", name)
        write_image(folder / f"{name}.tar", reference, {name: program}, Entrypoint=[f"/{name}"], User="1000")


def cert_manager_manifest(folder: Path, release: str) -> str:
    """Render the chart with the options of upstream's static manifest (make/manifests.mk). Return the version."""
    sources = upstream.sources(release)
    version = sources.name.rpartition("@")[2]
    shutil.copyfile(sources / "deploy/manifests/namespace.yaml", folder / "cert-manager-namespace.yaml")
    with tempfile.TemporaryDirectory() as temporary:
        chart = shutil.copytree(sources / "deploy/charts/cert-manager", Path(temporary, "cert-manager"))
        next(chart.glob("Chart*.yaml")).rename(chart / "Chart.yaml")
        for definition in sources.glob("deploy/crds/crd-*.yaml"):
            shutil.copy(definition, chart / "templates")
        host.run(["helm", "package", chart, f"--version={version}", f"--app-version={version}", "-d", temporary])
        options = ["--namespace=cert-manager", "--set=installCRDs=true,creator=static,startupapicheck.enabled=false"]
        rendered = host.run(["helm", "template", "cert-manager", f"{chart}-{version}.tgz", *options])
    (folder / "cert-manager.yaml").write_text(rendered.stdout)
    return version


def kube_prometheus_manifests(folder: Path) -> None:
    for manifest in upstream.sources("kube-prometheus").glob("manifests/**/*.yaml"):
        shutil.copyfile(manifest, folder / manifest.name)


def empty_images(folder: Path) -> None:
    """Write an image without programs for each name in the folder's manifests. That is enough to bake them."""
    text = "".join(manifest.read_text() for manifest in folder.glob("*.yaml"))
    for number, name in enumerate(sorted(set(re.findall(r'(?:image: "?|image=|reloader=)([\w./-]+:[\w.]+)', text)))):
        write_image(folder / f"{number}.tar", containerd_name(name), {})
