"""The manual's example of an application passes the build's checks."""

import re
import subprocess
from pathlib import Path
from textwrap import dedent

import pytest
import yaml

from nodebake.builder.checks.objects import named_images
from nodebake.builder.checks.trial_install import api_server, charts
from nodebake.builder.checks.trial_install.notes import Notes
from nodebake.builder.clusterfile import validation
from nodebake.builder.formats import helm
from nodebake.builder.render import operator_objects
from nodebake.builder.site import secret_files
from nodebake.protocol.images.image_names import containerd_name
from tests.support import upstream
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.manual import runbook

EXAMPLE = "example-a-web-service-with-a-database"
KEYS, VALUES, DATABASE = map(dedent, re.findall(r"(?s)```yaml\n(.*?) *```", runbook.section(EXAMPLE)))
TARGET = "kubernetes: {etcd: {backupTarget: {disk: LABEL=backups}}}\n"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    """Return a build host after the example's steps 2 to 4."""
    host = Host(tmp_path)
    (tmp_path / "shop").mkdir()
    host.file("shop/values.yaml", VALUES)
    host.file("shop/redis.yaml", DATABASE)
    write_secret = dedent(runbook.steps(EXAMPLE)[3].commands)
    subprocess.run(["sh", "-ec", f"git init --quiet\n{write_secret}"], cwd=tmp_path, check=True)
    return host


def test_the_cluster_file_is_valid_and_lists_the_images_of_its_manifests(host: Host) -> None:
    cluster = validation.load(host.file("c.yaml", FILE + KEYS), now=NOW)
    manifests, _ = operator_objects.read(cluster.extra_objects)
    needed = {image.name for image in named_images.find(operator_objects.contents(manifests), cluster)}
    assert needed and needed <= set(map(containerd_name, yaml.safe_load(KEYS)["images"]))


@pytest.mark.built
def test_the_api_server_and_helm_install_and_upgrade_it(host: Host, binaries: Path) -> None:
    """The add-ons' definitions are left out, because they need a download and the example uses none of them."""
    keys = yaml.safe_load(KEYS)
    first = upstream.file(f"charts/podinfo-{keys['helmCharts'][0]['version']}.tgz")
    second = upstream.file("charts/podinfo-6.9.2.tgz")
    build = host.create_build(host.file("c.yaml", FILE + TARGET + KEYS))
    materials = charts.Materials(
        programs={name: binaries / name for name in api_server.PROGRAMS} | {"helm": upstream.helm()},
        definitions={},
        charts={"shop/shop": helm.ChartInputs(second.read_bytes(), VALUES)},
        previous={"shop/shop": {1: helm.ChartInputs(first.read_bytes(), VALUES)}},
        notes=Notes(),
    )
    result = charts.check(build.cluster, materials, build.host)
    assert [*result.warnings, *secret_files.warnings(build)] == []

    rendered = upstream.rendered("shop", f"charts/{first.name}", f"--values={host.root}/shop/values.yaml")
    needed = set(map(containerd_name, re.findall(r"(?m)^      image: (\S+)", rendered)))
    assert needed and needed <= set(map(containerd_name, keys["images"])), "the rehearsal runs the chart's tests"
