"""Write the unchanged manifests of real applications, and images with the names that the manifests use.

The images are built here, from the applications' sources or from Debian's packages, so that no registry is needed.
Each function writes NAME.yaml and NAME.tar files into a folder.
"""

import json
import re
import shutil
import tarfile
import tempfile
from pathlib import Path

from nodebake.builder.model.resources import resource
from nodebake.protocol.images.image_names import containerd_name
from tests.lab.harness import rootfs
from tests.lab.harness.workload import write_image
from tests.support import upstream
from tests.support.manual import runbook

PODINFO_CHART = "charts/podinfo-6.9.2.tgz"
CERT_MANAGER_CHART = "charts/cert-manager-v1.11.5.tgz"
KUBE_PROMETHEUS = "manifests/kube-prometheus-v0.18.0.tar.gz"
KUBE_ROUTER = "manifests/kube-router-v2.1.0-all-features.yaml"
_ESSENTIAL = (f"--keyring={rootfs.KEYRING}", "--format=directory", "--variant=essential")
# Without the JIT compiler, the documentation and Debian's own database, the image is much faster to build and to load.
_UNUSED = (
    "usr/lib/*/libLLVM* usr/lib/*/libz3* usr/lib/postgresql/*/lib/bitcode usr/lib/postgresql/*/lib/llvmjit*"
    " usr/share/doc usr/share/i18n usr/share/locale usr/share/man var/lib/postgresql/*"
)
_POSTGRESQL = rootfs.Root(("postgresql",), (*_ESSENTIAL, f'--customize-hook=cd "$1" && rm -r {_UNUSED}'))
# CloudNativePG runs PostgreSQL as the user 26.
_RENUMBER = "usermod --uid 26 postgres && groupmod --non-unique --gid 26 postgres"
POSTGRESQL_15 = rootfs.Root(
    ("postgresql-15",), (*_POSTGRESQL.options, f"--chrooted-customize-hook={_RENUMBER}"), "bookworm"
)
POSTGRESQL_15_PATH = "PATH=/usr/lib/postgresql/15/bin:/usr/bin"
_SQLITE = rootfs.Root(("sqlite3",), (*_ESSENTIAL, '--customize-hook=cd "$1" && rm -r usr/share/doc usr/share/locale'))
_NETWORK_TOOLS = rootfs.Root(("conntrack", "iproute2", "ipset", "iptables", "nftables"), _ESSENTIAL)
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
    """Write podinfo with an autoscaler whose minimum is two pods."""
    manifest = upstream.rendered(
        "podinfo", PODINFO_CHART, "--skip-tests", "--set=hpa.enabled=true,hpa.cpu=99,replicaCount=2"
    )
    (folder / "podinfo.yaml").write_text(manifest)
    podinfo_image(folder / "podinfo.tar", "6.9.2")


def podinfo_image(target: Path, tag: str) -> None:
    """Write the image of podinfo with this tag. Its programs are always those of 6.9.2."""
    files = {f"bin/{name}": upstream.program("podinfo", name) for name in ("podinfo", "podcli")}
    write_image(target, f"ghcr.io/stefanprodan/podinfo:{tag}", files, WorkingDir="/bin", User="100")


def postgresql(folder: Path) -> None:
    """Write Debian's PostgreSQL. The manifest is this project's, because the PostgreSQL project publishes none."""
    shutil.copy(Path(__file__).with_name("postgresql.yaml"), folder)
    postgresql_image(folder / "postgresql.tar")


def postgresql_image(target: Path) -> Path:
    """Write the image lab.local/postgresql:1, with the server and its clients, and return its path."""
    command = ["sh", "-ec", _START_POSTGRESQL]
    return write_image(target, "lab.local/postgresql:1", _files_of(_POSTGRESQL), Cmd=command, StopSignal="SIGINT")


def postgresql_15_image(target: Path) -> Path:
    """Write the image lab.local/postgresql:15, which CloudNativePG can run, and return its path."""
    return write_image(target, "lab.local/postgresql:15", _files_of(POSTGRESQL_15), Env=[POSTGRESQL_15_PATH], User="26")


def cloudnative_pg_image(target: Path, version: str) -> Path:
    """Write the image of CloudNativePG's operator, and return its path."""
    with tempfile.TemporaryDirectory() as folder:
        link = Path(folder, "manager")
        link.symlink_to("operator/manager_amd64")  # the operator finds its architectures by these names
        files = {"manager": link, "operator/manager_amd64": upstream.cloudnative_pg(version)}
        return write_image(target, f"ghcr.io/cloudnative-pg/cloudnative-pg:{version}", files, User="65532")


def sqlite_image(target: Path) -> Path:
    """Write the image lab.local/sqlite:1, with bash and sqlite3, and return its path."""
    return write_image(target, "lab.local/sqlite:1", _files_of(_SQLITE))


def kube_router(folder: Path) -> None:
    """Write kube-router as pod network and firewall, with the placeholders of its manifest filled in.

    Unlike upstream's image, this image installs no CNI plug-ins. So containerd calls those of the payload.
    """
    manifest = upstream.file(KUBE_ROUTER).read_text()
    for old, new in (
        ("%APISERVER%", "https://127.0.0.1:6443"),
        ("%CLUSTERCIDR%", "10.244.0.0/16"),
        ("--run-service-proxy=true", "--run-service-proxy=false"),
    ):
        manifest = manifest.replace(old, new)
    (folder / "kube-router.yaml").write_text(manifest)
    program = upstream.program("kube-router", "kube-router")
    _network_image(folder / "kube-router.tar", "docker.io/cloudnativelabs/kube-router:latest", program)


def multus(folder: Path) -> None:
    """Write the thin plug-in of Multus, with the arguments from the page on host paths."""
    page = runbook.section("host-paths")
    arguments = "".join(f"        - {argument}\n" for argument in re.findall(r"(?m)^\| `(--\S+)`", page))
    first_argument = '        - "--multus-conf-file=auto"\n'
    manifest = upstream.file("manifests/multus-v4.3.0.yaml").read_text()
    (folder / "multus.yaml").write_text(manifest.replace(first_argument, first_argument + arguments))
    commands = {
        "install_multus": "install_multus",
        "thin_entrypoint": "thin_entrypoint",
        "usr/src/multus-cni/bin/multus": "multus",
        "usr/src/multus-cni/bin/passthru": "passthru-cni",
    }
    files = {path: upstream.program("multus", command) for path, command in commands.items()}
    write_image(folder / "multus.tar", "ghcr.io/k8snetworkplumbingwg/multus-cni:snapshot", files)


def service_proxy(folder: Path, kube_proxy: Path) -> None:
    """Write a DaemonSet that runs this program of kube-proxy. The manifest is this project's."""
    shutil.copy(Path(__file__).with_name("service-proxy.yaml"), folder)
    program = Path(shutil.copy(kube_proxy, folder / "kube-proxy"))
    program.chmod(0o755)
    _network_image(folder / "service-proxy.tar", "lab.local/service-proxy:1", program)


def _network_image(target: Path, name: str, program: Path) -> None:
    files = {**_files_of(_NETWORK_TOOLS), program.name: program}
    write_image(target, name, files, Entrypoint=[f"/{program.name}"], Env=["PATH=/usr/sbin:/usr/bin"])


def _files_of(root: rootfs.Root) -> dict[str, Path]:
    return {path.name: path for path in rootfs.obtain(root).iterdir() if path.name != "dev"}


def cert_manager_images(folder: Path) -> None:
    """Write the images that the chart of cert-manager names."""
    for name in ("acmesolver", "cainjector", "controller", "ctl", "webhook"):
        reference = f"quay.io/jetstack/cert-manager-{name}:v1.11.5"
        files = {name: upstream.program("cert-manager", name)}
        write_image(folder / f"{name}.tar", reference, files, Entrypoint=[f"/{name}"], User="1000")


def cert_manager_manifests(folder: Path) -> None:
    """Render the chart with the options of upstream's static manifest (make/manifests.mk)."""
    options = ["--namespace=cert-manager", "--set=installCRDs=true,creator=static,startupapicheck.enabled=false"]
    (folder / "cert-manager.yaml").write_text(upstream.rendered("cert-manager", CERT_MANAGER_CHART, *options))
    (folder / "cert-manager-namespace.yaml").write_text(json.dumps(resource("v1", "Namespace", "cert-manager")))


def prometheus_operator(folder: Path) -> None:
    """Write prometheus-operator with the definitions for Alertmanager, and only the operator's own image."""
    program, examples = upstream.prometheus_operator()
    for manifest in (*examples.glob("rbac/prometheus-operator/*"), *examples.glob("*-crd/*_alertmanager*")):
        if "service-monitor" not in manifest.name:
            shutil.copyfile(manifest, folder / manifest.name)
    name = "quay.io/prometheus-operator/prometheus-operator:v0.93.0"
    write_image(folder / "operator.tar", name, {"operator": program}, Entrypoint=["/operator"])


def kube_prometheus_manifests(folder: Path) -> None:
    with tarfile.open(upstream.file(KUBE_PROMETHEUS)) as archive:
        for member in archive:
            if member.name.endswith(".yaml") and (manifest := archive.extractfile(member)):
                (folder / Path(member.name).name).write_bytes(manifest.read())


def empty_images(folder: Path) -> None:
    """Write an image without programs for each name in the folder's manifests. That is enough to bake them."""
    text = "".join(manifest.read_text() for manifest in folder.glob("*.yaml"))
    for number, name in enumerate(sorted(set(re.findall(r'(?:image: "?|image=|reloader=)([\w./-]+:[\w.]+)', text)))):
        write_image(folder / f"{number}.tar", containerd_name(name), {})
