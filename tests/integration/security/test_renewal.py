"""Run doit on the sample cluster when its first certificate has nine days left."""

import subprocess
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.update.bundle import open_bundle
from nodebake.protocol import paths
from tests.conftest import Project
from tests.support.builder.doit_runs import BuildHost, artifacts_of, changed, last_bundle
from tests.support.security import stores
from tests.support.security.certificates import embedded

pytestmark = [pytest.mark.built, pytest.mark.gate, pytest.mark.needs("faketime")]

PLANES = ("control-1", "control-2", "control-3")
SHIFT = timedelta(days=1096 - 2 * 17 - 9)  # control-3 expires first


def shifted_clock(shift: timedelta) -> dict[str, str]:
    library = subprocess.check_output(["faketime", "-m", "now", "printenv", "LD_PRELOAD"], text=True).strip()
    return {"LD_PRELOAD": library, "FAKETIME": f"+{shift.days}d", "NO_FAKE_STAT": "1", "DONT_FAKE_MONOTONIC": "1"}


def site_files(host: BuildHost) -> dict[Path, bytes]:
    files = [*host.project.clusters.glob("ha.*"), *host.store.rglob("[!.]*")]
    return {path: path.read_bytes() for path in files if path.is_file()}


def admin_certificate(host: BuildHost) -> x509.Certificate:
    return x509.load_pem_x509_certificate(embedded((host.build / "admin.conf").read_bytes(), "certificate"))


def node_file_digests(host: BuildHost) -> dict[str, str]:
    system = System(host.project.root / "build/machine")
    write_atomic(system.path(paths.SIGNING_PUBLIC_KEY), stores.files_in(host.store)["signing.pub"])
    with open_bundle(system, last_bundle(host.build)) as bundle:
        return {name: machine.node_files for name, machine in bundle.manifest.machines.items()}


def test_only_an_update_renews_and_diff_predicts_it(rebaking: Project) -> None:
    host = BuildHost(rebaking, "ha")
    clock = shifted_clock(SHIFT)
    assert "Renewed" not in host.doit("update", "since=1")
    first_bundle = node_file_digests(host)
    old_admin = admin_certificate(host)
    files = site_files(host)
    artifacts = host.times()

    prediction = host.doit("diff", "os=locked", **clock)
    assert prediction.startswith("renewed certificates: admin.conf")
    assert "restarts etcd, kube-apiserver" in prediction and "drain: yes" not in prediction
    assert "Unchanged: worker-1, worker-2, worker-3" in prediction and "replaced" not in prediction
    host.doit(**clock)
    assert (site_files(host), host.times()) == (files, artifacts)

    output = host.doit("update", **clock)
    assert "Renewed certificates since generation 1: admin.conf, control-1 to control-3." in output
    assert "Take build/ha/admin.conf along" in output and "This is generation 2" in output
    assert changed(first_bundle, node_file_digests(host)) == set(PLANES)
    assert changed(artifacts, host.times()) == set().union(*map(artifacts_of, PLANES))
    new_admin = admin_certificate(host)
    assert new_admin.not_valid_after_utc >= old_admin.not_valid_after_utc + SHIFT
    assert (new_admin.subject, new_admin.public_key()) == (old_admin.subject, old_admin.public_key())

    files = site_files(host)
    tarball = host.build / "nodes/control-3.tar"
    digests = host.digests()
    tarball.unlink()
    later = shifted_clock(SHIFT + timedelta(days=30))
    assert host.doit("diff", "os=locked", **later) == "No machine changes.\n"
    assert "This is generation 2" in host.doit("update", **later)
    assert (site_files(host), host.digests()) == (files, digests)
