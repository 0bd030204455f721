"""The build host continues the site of each release."""

import shutil
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from nodebake.agent.host import generations
from nodebake.agent.host.identity import identity
from nodebake.agent.update.bundle import open_bundle
from nodebake.builder.commands import main
from nodebake.builder.credentials.encryption import Key, read_recipients
from nodebake.builder.site import history, history_file, site_version
from nodebake.builder.sources.debian.versions import debian_versions
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.protocol import paths
from nodebake.protocol.updates import ancestry, receipt
from nodebake.protocol.updates.facts import Topic
from tests.conftest import copy_project, remove_folder
from tests.frozen.samples import CLUSTER, Sample
from tests.lab.harness import workload
from tests.support.applications.charts import publish_helm
from tests.support.builder.build_host import Host
from tests.support.builder.cluster_files import edit
from tests.support.builder.doit_runs import BuildHost, last_bundle

LATER = datetime(2060, 1, 1, tzinfo=UTC)  # the ISOs have expired, but not the certificates
STORE = f"{CLUSTER}.yaml.secrets"


def test_a_site_keeps_its_keys_and_its_history(sample: Sample) -> None:
    with sample.read_whole("site") as site:
        add_image(site / "plain")
        own_files = shutil.ignore_patterns(*(path.name for path in (site / "encrypted").iterdir()))
        shutil.copytree(site / "plain", site / "encrypted", ignore=own_files, dirs_exist_ok=True)
        check_site(sample, site / "encrypted", key=Key(site / "identity"))
        check_site(sample, site / "plain")
        if sample.is_at_least("0.5.0"):
            check_receipt(sample, site)
            key = Key(site / "identity")
            plain, encrypted = (read_recipients(site / form / STORE, key) for form in ("plain", "encrypted"))
            assert plain.site and plain == encrypted, "a decrypted store remembers its site key"


def check_receipt(sample: Sample, site: Path) -> None:
    """The history has recorded the receipt that the site wrote after its update."""
    report = receipt.read(site / receipt.file_name(CLUSTER))
    assert report and report.is_finished and report.base == sample.generations[1]
    signed = history_file.read(site / f"plain/{CLUSTER}.history")
    assert signed and signed.history.receipt == report


def check_site(sample: Sample, folder: Path, **options: Key) -> None:
    plane = sample.machine("control-1")
    running = generations.of_node_files(plane)
    assert running
    file = folder / f"{CLUSTER}.yaml"
    (folder / "values.yaml").write_text("message: next\n")
    site_version.check(file, set())
    build = replace(Host(folder).create_build(file, **options), now=LATER)

    assert f"2 ({running.generation.digest})" in main.info(build, []).text
    assert "changed Helm charts: default/web" in main.diff(build, None).text
    prepare_build(build, is_update=True)
    recorded = history.recorded(build)

    assert recorded.lineage.generation.number == 3
    assert ancestry.relation(recorded.lineage, running.lineage) == ancestry.Relation.DESCENDANT
    assert recorded.facts[Topic.KEYS].items() >= running.facts[Topic.KEYS].items()
    assert recorded.facts[Topic.MACHINES] == running.facts[Topic.MACHINES]
    assert build.secrets.cluster_id == identity(plane).cluster_id
    assert build.secrets.signing.public_pem == plane.read(paths.SIGNING_PUBLIC_KEY)
    assert build.secrets.backup_key == plane.read(paths.ETCD_BACKUP_KEY)
    assert debian_versions(build.host.choices, "") == running.facts[Topic.PACKAGES]


def add_image(folder: Path) -> None:
    """The sample lacks its image, which is a program."""
    workload.write_image(folder / "busybox.tar", workload.IMAGE, {})


@pytest.mark.built
@pytest.mark.needs("openssl")
@pytest.mark.usefixtures("age", "warm_cache")
def test_the_frozen_control_plane_opens_the_next_update(sample: Sample) -> None:
    host = BuildHost(copy_project(sample.folder / "project"), CLUSTER)
    shutil.copytree(sample.unpack("site") / "plain", host.project.clusters, dirs_exist_ok=True)
    add_image(host.project.clusters)
    (host.project.clusters / "values.yaml").write_text("message: next\n")
    edit(host.project.clusters / f"{CLUSTER}.yaml", "acknowledgedWarnings: [unmounted-backup-target]")
    host.project.remember(CLUSTER)  # Debian's mirrors drop the versions that the sample has locked
    mirror = sample.folder / "mirror"
    publish_helm(host.project, mirror)
    plane = sample.machine("control-1")
    running = generations.of_node_files(plane)
    try:
        host.doit("update", "since=2", f"mirror={mirror}")

        with open_bundle(plane, last_bundle(host.build)) as bundle:
            files = bundle.node_files(bundle.manifest, "control-1")
    finally:
        remove_folder(host.project.root / "build")
    assert running and ancestry.relation(bundle.manifest.lineage, running.lineage) == ancestry.Relation.DESCENDANT
    assert b"message: next" in files[f"{paths.CHARTS}/releases.json"]
    for path in (paths.ETCD_BACKUP_KEY, paths.UPDATE_KEY, paths.SIGNING_PUBLIC_KEY, paths.ENCRYPTION_CONFIGURATION):
        assert files[path] == plane.read(path), path
