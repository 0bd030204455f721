"""Stray or unreadable files in a site's directory do not mislead a command."""

import os
import subprocess
import sys

import pytest

from tests.conftest import ROOT
from tests.support.builder.build_host import FILE

pytestmark = pytest.mark.slow
DOIT = [sys.executable, "-Pc", "from nodebake.builder.tasks.doit_plugin import site; site.main()"]
WITHOUT_PRIVILEGES = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.geteuid() == 0 else []


def doit(site, command, more_settings=""):
    (site / "dodo.py").write_text((ROOT / "dodo.py").read_text())
    (site / "ha.yaml").write_text(FILE + more_settings)
    words = [*WITHOUT_PRIVILEGES, *DOIT, command, "cluster=ha.yaml"]
    result = subprocess.run(words, cwd=site, capture_output=True, text=True)
    assert "Traceback" not in result.stderr, result.stderr
    return result


def test_a_site_s_modules_do_not_replace_those_of_nodebake(tmp_path):
    for name in ("secrets", "yaml"):
        (tmp_path / f"{name}.py").write_text("raise RuntimeError")
    assert doit(tmp_path, "validate").returncode == 0


def test_an_unreadable_store_does_not_count_as_lost(tmp_path):
    (tmp_path / "ha.id").write_text("0" * 64 + "\n")
    (tmp_path / "ha.yaml.secrets").mkdir(mode=0)
    result = doit(tmp_path, "info")
    assert result.returncode and "cannot open the secret store: Permission denied" in result.stderr
    assert "rm " not in result.stderr


@pytest.mark.parametrize(
    "setting",
    ["extraObjects: [{path: files}]", "extraObjects: [{path: files/closed/app/a.yaml}]", "images: [{image: ./files}]"],
)
def test_a_directory_that_can_only_be_listed_is_an_error(tmp_path, setting):
    """`chmod -R 644` makes such directories. Their content must not be left out."""
    (tmp_path / "files/closed/app").mkdir(parents=True)
    for folder in ("files", "files/closed/app"):
        (tmp_path / folder / "a.yaml").write_text("{apiVersion: v1, kind: Namespace, metadata: {name: a}}")
    (tmp_path / "files/closed").chmod(0o644)
    result = doit(tmp_path, "validate", setting)
    (tmp_path / "files/closed").chmod(0o755)
    assert result.returncode and "Permission denied" in result.stderr, result.stderr
