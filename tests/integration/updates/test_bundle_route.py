"""The directory has the bundles that lead a site through each minor version, whatever earlier receipts have said."""

from pathlib import Path

import pytest

from nodebake.builder.commands import report
from nodebake.builder.site.context import Build
from tests.integration.updates.written_bundles import read, write_bundle
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import merged
from tests.support.updates.receipts import send

pytestmark = [pytest.mark.slow, pytest.mark.needs("openssl")]


def update(folder: Path, version: str) -> Build:
    """Write a bundle whose only layer is its version of Kubernetes."""
    host = Host(folder)
    build = host.update(host.file("ha.yaml", merged(FILE, f"kubernetes: {{version: {version}}}")))
    write_bundle(build, version.encode())
    return build


def carried(build: Build) -> list[str]:
    return [layer.decode() for path in build.paths.updates for layer in read(build, path)]


def summary(build: Build) -> str:
    return report.update(build, build.paths.updates[-1])


def test_a_bundle_leaves_with_a_receipt_and_returns_after_a_rollback(tmp_path: Path) -> None:
    for version in ("v1.35.12", "v1.36.8", "v1.37.3"):
        build = update(tmp_path, version)
    assert "From generation 1, install in order: ha-update-2.tar, ha-update-3.tar\n" in summary(build)
    send(build, 2)
    build = update(tmp_path, "v1.37.3")
    assert carried(build) == ["v1.37.3"] and "in order" not in summary(build)
    send(build, 1, 2, is_rollback=True)
    build = update(tmp_path, "v1.37.3")
    assert carried(build) == ["v1.36.8", "v1.37.3"] and "ha-update-2.tar, ha-update-3.tar" in summary(build)


def test_a_forged_receipt_destroys_no_bundle(tmp_path: Path) -> None:
    update(tmp_path, "v1.35.11")
    for number, version in enumerate(("v1.35.12", "v1.36.8", "v1.37.3"), 2):
        build = update(tmp_path, version)
        send(build, number, number)
    assert carried(build) == ["v1.37.3"]
    send(build, 1, 9, sequence=1)
    build = update(tmp_path, "v1.37.3")
    assert carried(build) == ["v1.35.12", "v1.36.8", "v1.37.3"], "the third bundle works only from generation 2 on"


def test_a_missing_or_damaged_bundle_is_named(tmp_path: Path) -> None:
    for version in ("v1.35.12", "v1.36.8"):
        build = update(tmp_path, version)
    build.paths.updates[0].write_bytes(b"damaged")
    build = update(tmp_path, "v1.37.3")
    assert "ha-update-3.tar needs generation 2 or later, and this host has no bundle" in summary(build)


def test_the_summary_repeats_the_problem_of_a_receipt(tmp_path: Path) -> None:
    send(update(tmp_path, "v1.37.3"), 1, cluster_id="other")
    assert "The receipt was ignored: cannot use" in summary(update(tmp_path, "v1.37.3"))
