"""An export has the Debian packages for the changes that "Build inside the air gap" allows without a new export."""

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.builder.model.cluster import BackupTarget, Endpoint, LogCollector
from nodebake.builder.site.context import Build
from nodebake.builder.sources.build_host import IMPORTED
from nodebake.builder.sources.debian import apt
from nodebake.builder.sources.debian.versions import debian_versions
from nodebake.builder.tasks.debian_versions import lock_debian_versions, packages_of_all_roles
from nodebake.builder.util.errors import BakeError
from tests.support.builder.build_host import FILE, Host

ARM_WORKER = "  - {name: worker-1, role: worker, address: 192.168.10.21, arch: arm64}\n"
TARGET = {"backup_target": BackupTarget(path="/mnt/backups")}
COLLECTOR = {"log_collector": LogCollector(Endpoint("logs.example"), "")}


@pytest.fixture(autouse=True)
def archive(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace Debian's archive. It has every package in the version `archive.version`."""
    archive = Mock(security_index=apt.SecurityIndex(True, "2026-12-01 00:00 UTC"), version="1")
    archive.offers.return_value = {}
    archive.download.return_value = []
    archive.choose = lambda names, _: [
        apt.Deb(name.lstrip("?"), archive.version, "all", "any.deb", False, 1, "0" * 64) for name in names
    ]
    monkeypatch.setattr(apt, "connect", lambda arch, _, host, **__: host.require_network(arch) or nullcontext(archive))
    return archive


def site(folder: Path, text: str = FILE, **changes: Any) -> Build:
    build = Host(folder).create_build(Host(folder).file("ha.yaml", text))
    return replace(build, cluster=replace(build.cluster, **changes))


def export_and_import(build: Build) -> None:
    packages_of_all_roles(build)
    build.host.choices.remember(IMPORTED, "created", "2026-12-01 00:00:00 UTC")


def shipped(build: Build) -> dict[str, str]:
    lock_debian_versions(build)
    return debian_versions(build.host.choices, "")


def test_the_placeholder_of_an_architecture_outlasts_builds_without_it(tmp_path: Path) -> None:
    export_and_import(site(tmp_path, FILE + ARM_WORKER))
    assert "arm64/age" not in shipped(site(tmp_path))
    assert "arm64/age" in shipped(site(tmp_path, FILE + ARM_WORKER))


@pytest.mark.slow
@pytest.mark.parametrize("exported", [{}, TARGET | COLLECTOR])
def test_backup_target_and_syslog_need_no_new_export(tmp_path: Path, exported: dict[str, Any]) -> None:
    export_and_import(site(tmp_path, **exported))
    variants: list[dict[str, Any]] = [{}, TARGET, COLLECTOR, TARGET | COLLECTOR]
    for changes in variants:
        versions = shipped(site(tmp_path, **changes))
        assert ("amd64/restic" in versions) == ("backup_target" in changes)
        assert ("amd64/rsyslog" in versions) == ("log_collector" in changes)


def test_an_export_refuses_roles_whose_versions_cannot_be_combined(tmp_path: Path, archive: Mock) -> None:
    build = site(tmp_path, packages="locked")
    shipped(build)
    archive.version = "2"
    with pytest.raises(BakeError, match=r"(?s)as 1 and as 2.*os=current"):
        packages_of_all_roles(build)
