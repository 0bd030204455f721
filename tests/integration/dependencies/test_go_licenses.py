"""go-licenses.yaml has the licences that Trivy recognizes in the pinned Go modules."""

import json
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from nodebake.builder.sources.binaries import MODULES
from nodebake.builder.sources.golang import find_go
from nodebake.builder.sources.licenses import GO_LICENSES
from nodebake.builder.util.hashing import hash_file
from tests.support.dependencies import scanners

REMEDY = "To write the table again: pytest --update-golden -m long tests/integration/dependencies/test_go_licenses.py"
HEADER = f"""\
# Go module -> the licences that Trivy recognizes in the licence files of its top folder, in all pinned versions.
# {REMEDY}
"""
LICENSE_FILE = re.compile(r"(?i)(\w+-|un)?(licen[cs]e|copying)(?!.*\.go$)")


def required_modules(go_mod: Path) -> dict[str, str]:
    """Return the path of each required module -> the path of its replacement, or the same path."""
    text = go_mod.read_text()
    replacements = dict(re.findall(r"(\S+) => (\S+) v", text))
    paths = re.findall(r"^(?:require |\t)(\S+) v\S+(?: // indirect)?$", text, re.MULTILINE)
    return {path: replacements.get(path, path) for path in paths}


def module_folders() -> Iterator[tuple[str, Path]]:
    """Download all required modules, and yield the path and the folder of each. go checks them against go.sum."""
    go = find_go().program
    yield "stdlib", Path(subprocess.check_output([go, "env", "GOROOT"], text=True).strip())
    for go_mod in sorted(MODULES.glob("*/go.mod")):
        command = [str(go), "mod", "download", "-json", *required_modules(go_mod)]
        with tempfile.TemporaryDirectory() as copy:  # go adds the modules that no program imports to go.sum
            shutil.copytree(go_mod.parent, copy, dirs_exist_ok=True)
            output = subprocess.check_output(command, cwd=copy, text=True)
        for module in json.loads("[" + output.replace("}\n{", "},{") + "]"):
            yield module["Path"], Path(module["Dir"])


def test_the_table_has_each_required_module() -> None:
    required = {path for go_mod in MODULES.glob("*/go.mod") for path in required_modules(go_mod).values()}
    assert "k8s.io/kubernetes" in required
    assert required - yaml.safe_load(GO_LICENSES.read_text()).keys() == set(), REMEDY


@pytest.mark.long
def test_the_table_agrees_with_the_licence_files(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    texts: dict[str, set[str]] = {}  # module -> its licence files, below tmp_path; many modules have the same files
    for module, folder in module_folders():
        texts.setdefault(module, set())
        for file in folder.iterdir():
            if file.is_file() and LICENSE_FILE.match(file.name):
                name = f"{hash_file(file)}/LICENSE"
                (tmp_path / name).parent.mkdir(exist_ok=True)
                shutil.copyfile(file, tmp_path / name)
                texts[module].add(name)
    output = scanners.run("trivy", tmp_path, "fs", "--scanners=license", "--license-full", "--format=json", ".")
    findings = [finding for result in json.loads(output)["Results"] for finding in result.get("Licenses", ())]
    expected = {
        module: sorted({finding["Name"] for finding in findings if finding["FilePath"] in names})
        for module, names in texts.items()
    }
    assert expected["k8s.io/kubernetes"] == ["Apache-2.0"]
    if request.config.getoption("--update-golden"):
        GO_LICENSES.write_text(HEADER + yaml.safe_dump(expected, default_flow_style=None, width=1000))
    table = yaml.safe_load(GO_LICENSES.read_text())
    assert {module: table.get(module) for module in expected} == expected, REMEDY
