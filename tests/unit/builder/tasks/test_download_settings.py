"""The build host's download settings reach no machine, and a machine's password needs an explicit key."""

from pathlib import Path

import pytest

from nodebake.builder.util.errors import BakeError
from tests.support.builder.build_host import FILE, Host

SETTINGS = """\
downloads:
  debianVersions: current
  debianMirror: https://m.test/debian
  debianSecurityMirror: https://m.test/security
  hosts:
    - {host: docker.io, mirror: 'https://m.test/hub'}
    - {host: 'm.test:443', ca: missing.pem, username: robot, passwordFile: missing}
"""


def test_download_settings_change_neither_the_generation_nor_what_machines_may_know(tmp_path: Path) -> None:
    host = Host(tmp_path)
    before = host.record(host.file("ha.yaml")).cluster
    history = (tmp_path / "ha.history").read_bytes()
    after = host.record(host.file("ha.yaml", FILE + SETTINGS)).cluster
    assert [entry.host for entry in after.download_hosts] == ["registry-1.docker.io", "m.test"]
    assert (tmp_path / "ha.history").read_bytes() == history
    assert after.payload_view == before.payload_view
    assert after.control_plane_view == before.control_plane_view


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("registries: [{host: ghcr.io, username: u, passwordFile: ha.yaml}]", "every node would get.*downloads.hosts"),
        ("downloads: {hosts: [{host: a.test, mirror: 'https://m.test/a', ca: a}]}", "entry with host: m.test"),
        ("downloads: {hosts: [{host: a.test, username: u}]}", "username needs passwordFile"),
        ("downloads: {hosts: [{host: a.test}, {host: 'a.test:443'}]}", "contains a.test twice"),
    ],
)
def test_an_unclear_entry_is_refused(tmp_path: Path, text: str, error: str) -> None:
    host = Host(tmp_path)
    with pytest.raises(BakeError, match=f"(?s)ha.yaml:7:.*{error}"):
        host.create_build(host.file("ha.yaml", FILE + text))
