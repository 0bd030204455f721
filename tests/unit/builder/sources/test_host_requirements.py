"""Build hosts that lack something, or that are containers."""

import subprocess
import sys
from pathlib import Path

import pytest

from nodebake.builder.sources import golang, host_requirements
from nodebake.builder.sources.debian import mirrors
from nodebake.builder.util.errors import BakeError
from tests.conftest import ROOT
from tests.support import samples
from tests.support.builder.build_host import Host
from tests.support.dependencies.sources import new_run, sha256

MACOS = """
import os, pathlib
del os.sched_getaffinity, os.O_TMPFILE
from nodebake.builder.sources import host_requirements
from nodebake.builder.tasks.doit_plugin import site
host_requirements.DEBIAN_VERSION = pathlib.Path("missing")
site.main()
"""


@pytest.mark.parametrize("source", ["modules", "release"])
def test_all_that_is_missing_is_one_error(source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    monkeypatch.setattr(mirrors, "SETTINGS", tmp_path)
    monkeypatch.setattr(mirrors, "TEMPLATE", tmp_path / "missing")
    golang.find_go.cache_clear()
    golang.find_c_compiler.cache_clear()
    with pytest.raises(BakeError, match="apt install apt dpkg util-linux tar python-apt-common") as error:
        host_requirements.check(samples.ha(), new_run(tmp_path, source=source))
    for compiler in ("has no Go", "gcc is not installed"):
        assert (compiler in error.value.problem) == (source == "modules")


@pytest.mark.slow
def test_another_system_is_sent_to_the_container_before_any_key_exists(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.file("dodo.py", (ROOT / "dodo.py").read_text())
    command = [sys.executable, "-c", MACOS, f"cluster={host.file('ha.yaml')}"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode and "build-hosts.md" in result.stderr and "Traceback" not in result.stderr
    assert not list(tmp_path.glob("*.secrets"))


@pytest.mark.needs("root", "unshare")
def test_the_cache_can_be_a_volume_on_the_same_file_system(tmp_path: Path) -> None:
    (tmp_path / "cache").mkdir()
    (tmp_path / "file").touch()
    add = f"from nodebake.builder.sources.cache import *; Cache(Path('cache')).add(Path('file'), '{sha256(b'')}')"
    mounted = ["unshare", "--mount", "sh", "-c", 'mount --bind cache cache && "$@"', "sh"]
    subprocess.run([*mounted, sys.executable, "-c", add], cwd=tmp_path, check=True)
    assert (tmp_path / "cache/sha256" / sha256(b"")).exists()
