"""Read the build host's apt configuration."""

import platform
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from nodebake.builder.sources.debian import apt, mirrors
from tests.support.needs import unavailable


def test_mirrors_are_found_in_all_formats_of_apts_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirrors, "SETTINGS", tmp_path)
    monkeypatch.setattr(platform, "freedesktop_os_release", lambda: {"ID": "debian"})
    (tmp_path / "sources.list.d").mkdir()
    (tmp_path / "mirrors.list").write_text(
        "# two\nhttps://one.test.invalid/debian\thint:1\nhttps://two.test.invalid/debian\n"
    )
    (tmp_path / "sources.list").write_text(
        "# deb http://remark.test.invalid trixie main\n"
        "deb-src http://source.test.invalid trixie main\n"
        "deb [arch=amd64 signed-by=/x] http://list.test.invalid/vendor stable-2 main # the vendor's\n"
        "deb [arch=amd64] http://list.test.invalid/debian stable main # ours\n"
    )
    (tmp_path / "sources.list.d/a.sources").write_text(
        "Types: deb deb-src\nURIs: https://a.test.invalid/debian\n https://b.test.invalid/debian\nSuites: trixie\n"
        "Components: main\n"
        "\nEnabled: no\nTypes: deb\nURIs: https://off.test.invalid/\nSuites: trixie\nComponents: main\n"
        f"\nTypes: deb\nURIs: mirror+file://{tmp_path}/mirrors.list\nSuites: bookworm-updates\nComponents: main\n"
        "\nTypes: deb\nURIs: http://s.test.invalid/security\nSuites: bookworm-security\nComponents: main\n"
        "\nTypes: deb\nURIs: https://d.test.invalid/linux\nSuites: trixie\nComponents: stable\n"
    )
    uris, security = mirrors.candidates(None)
    assert uris == [
        "http://list.test.invalid/debian",
        "https://a.test.invalid/debian",
        "https://b.test.invalid/debian",
        "https://one.test.invalid/debian",
        "https://two.test.invalid/debian",
    ]
    assert security["https://a.test.invalid/debian"] == [
        "http://s.test.invalid/security",
        "https://a.test.invalid/debian-security",
    ]


def test_ubuntu_takes_debians_mirror_from_python_apt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not mirrors.TEMPLATE.exists():
        unavailable("needs python-apt's templates: apt install python-apt-common")
    monkeypatch.setattr(mirrors, "SETTINGS", tmp_path)
    monkeypatch.setattr(platform, "freedesktop_os_release", lambda: {"ID": "ubuntu"})
    (tmp_path / "sources.list").write_text(
        "deb http://a.test.invalid/ubuntu noble main\n"
        "deb http://s.test.invalid/ubuntu noble-security main\n"
        "deb http://vendor.test.invalid/browser stable main\n"
    )
    [uri], security = mirrors.candidates(None)
    assert uri.endswith("/debian/")
    assert security[uri] and all("security" in other and "invalid" not in other for other in security[uri])


@pytest.mark.needs("gpg")
def test_the_archive_keys_have_the_pinned_fingerprints(tmp_path: Path) -> None:
    command = ["gpg", f"--homedir={tmp_path}", "--show-keys", "--with-colons", str(apt.KEYS)]
    listing = subprocess.check_output(command, text=True)
    assert tuple(re.findall(r"(?m)^pub:.*\n(?:rvk:.*\n)*fpr:+(\w+)", listing)) == apt.FINGERPRINTS


def test_only_the_connection_settings_of_apt_are_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if shutil.which("apt-config") is None:
        unavailable("needs apt")
    config = tmp_path / "apt.conf"
    config.write_text('Acquire::http::Proxy "http://127.0.0.1:3142";\nAPT::Install-Recommends "true";\n')
    monkeypatch.setenv("APT_CONFIG", str(config))
    settings = mirrors.connection_settings()
    assert 'Acquire::http::Proxy "http://127.0.0.1:3142";' in settings
    assert "Recommends" not in settings
