"""Run `bump` in a copy of the project, with a small component from a local web server and a local Go proxy."""

import hashlib
import json
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from nodebake.builder.sources import binaries
from nodebake.builder.sources.golang import find_go
from nodebake.builder.util.errors import BakeError
from tests.conftest import ROOT, Project, copy_project
from tests.support.needs import unavailable
from tests.support.security.certificates import private_ca
from tests.support.servers import Server, body, serving
from tests.tools.bump import pins_as_text, replace_files

COMPONENTS = """\
# The components

tool:
  version: v1.0.0  # a comment
  install: bin
  release:
    url: https://releases.invalid/{version}/tool-{arch}
    checksums: SHA256SUMS
    sha256:
      amd64: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
      arm64: ""
  modules:
    packages:
      tool: example.invalid/tool
    stamp:
      main.version: "{version}"  # another one

pause:
  version: "3.10"
  install: image
  release:
    image: registry.invalid/pause:{version}
    sha256: cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc
"""
GO_MOD = """\
module nodebake.invalid/tool

go 1.27.0

require example.invalid/tool v1.0.0 // indirect

tool example.invalid/tool
"""
PINS = f"# The pins\n\ngo1.1.1:\n  amd64:\n    tool v1.0.0:\n      tool: {'d' * 64}\n"
MAIN = 'package main\n\nimport "fmt"\n\nvar version string\n\nfunc main() { fmt.Println(version) }\n'


def sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    try:
        find_go()
    except BakeError as error:
        unavailable(f"needs Go: {error}")
    proxy = tmp_path / "proxy/example.invalid/tool/@v"
    proxy.mkdir(parents=True)
    for version in ("v1.0.0", "v1.1.0"):
        (proxy / f"{version}.info").write_text(json.dumps({"Version": version}))
        (proxy / f"{version}.mod").write_text("module example.invalid/tool\n")
        with zipfile.ZipFile(proxy / f"{version}.zip", "w") as archive:
            archive.writestr(f"example.invalid/tool@{version}/go.mod", "module example.invalid/tool\n")
            archive.writestr(f"example.invalid/tool@{version}/main.go", MAIN)
    settings = {"GOPROXY": f"file://{tmp_path}/proxy", "GOSUMDB": "off", "GOMODCACHE": str(tmp_path / "modules")}
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "copy").mkdir()
    project = copy_project(tmp_path / "copy")
    sources = project.root / "recipes/nodebake/builder/sources"
    (sources / "components.yaml").write_text(COMPONENTS)
    (sources / "modules/pins.yaml").write_text(PINS)
    (sources / "modules/tool").mkdir()
    (sources / "modules/tool/go.mod").write_text(GO_MOD)
    (sources / "modules/tool/go.sum").write_text("")
    (project.root / "README.md").write_text("Everything, with Tool v1.0.0.\n")
    (project.root / "recipes/notes.md").write_text("The tool 1.0.0 has this quirk.\nSomething else has 1.0.0.\n")
    return project


@pytest.fixture
def upstream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """Upstream's SHA256SUMS of the tool's versions 1.1.0 and 1.2.0. The Go proxy does not have 1.2.0."""
    certificate, key = private_ca(tmp_path, "127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    with serving((certificate, key)) as server:
        for version in ("v1.1.0", "v1.2.0"):
            lines = [f"{sha256(version + arch)} *./tool-{arch}\n" for arch in ("amd64", "arm64")]
            server.answers[f"/releases.invalid/{version}/SHA256SUMS"] = [body("".join(lines).encode())]
        yield server


def bump(project: Project, *words: str, fails: bool = False) -> str:
    command = ["env", f"PYTHONPATH={project.root}/recipes:{ROOT}", sys.executable, "-m", "tests.tools.bump", *words]
    result = subprocess.run(command, cwd=project.root, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert (result.returncode != 0) == fails, result.stdout
    return result.stdout


def contents(project: Project) -> dict[Path, bytes]:
    files = [path for path in (project.root / "recipes").rglob("*") if path.suffix not in ("", ".pyc")]
    return {path: path.read_bytes() for path in files if path.is_file()}


@pytest.mark.built
def test_every_file_gets_the_new_version(project: Project, upstream: Server) -> None:
    output = bump(project, "tool", "v1.1.0", f"--mirror={upstream.url}")
    sources = project.root / "recipes/nodebake/builder/sources"
    expected = COMPONENTS.replace("version: v1.0.0", "version: v1.1.0")
    expected = expected.replace("a" * 64, sha256("v1.1.0amd64")).replace('""', sha256("v1.1.0arm64"))
    assert (sources / "components.yaml").read_text() == expected
    assert (sources / "modules/tool/go.mod").read_text() == GO_MOD.replace("v1.0.0", "v1.1.0")
    assert "example.invalid/tool v1.1.0 h1:" in (sources / "modules/tool/go.sum").read_text()
    assert (sources / "modules/pins.yaml").read_text() == "# The pins\n"
    assert (project.root / "README.md").read_text() == "Everything, with Tool v1.1.0.\n"
    assert "recipes/notes.md:1 mentions the old version: The tool 1.0.0 has this quirk." in output
    assert "notes.md:2" not in output

    # The command's last line says how to pin the digests: build the new version, then run the command again.
    assert "run the same command again: python -m tests.tools.bump tool v1.1.0" in output
    bump(project, "tool", "v1.1.0")
    text = (sources / "modules/pins.yaml").read_text()
    assert text.startswith("# The pins\n\ngo1.")
    [pins] = yaml.safe_load(text).values()
    assert {(arch, label, *files) for arch, labels in pins.items() for label, files in labels.items()} == {
        ("amd64", "tool v1.1.0", "tool"),
        ("arm64", "tool v1.1.0", "tool"),
    }


@pytest.mark.built
def test_an_image_gets_the_digest_of_its_index(project: Project, upstream: Server) -> None:
    platforms = [{"digest": "x", "platform": {"os": "linux", "architecture": arch}} for arch in ("amd64", "arm64")]
    for tag, manifests in {"3.11": platforms, "3.12": platforms[:1]}.items():
        index = json.dumps({"manifests": manifests})
        upstream.answers[f"/registry.invalid/v2/pause/manifests/{tag}"] = [body(index.encode())]
    output = bump(project, "pause", "3.12", f"--mirror={upstream.url}", fails=True)
    assert "not for linux/arm64" in output
    bump(project, "pause", "3.11", f"--mirror={upstream.url}")
    expected = COMPONENTS.replace('"3.10"', '"3.11"').replace("c" * 64, sha256(json.dumps({"manifests": platforms})))
    assert (project.root / "recipes/nodebake/builder/sources/components.yaml").read_text() == expected


@pytest.mark.built
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("pause", "3.10"), "it is already 3.10"),
        (("tol", "v1.1.0"), "unknown component tol"),
        (("tool", "1.1.0"), "write it like the current one, v1.0.0"),
        (("tool", "v9.9.9"), "cannot find tool v9.9.9"),
        (("tool", "v1.2.0"), "cannot find the Go modules"),
        (("tool", "v1.1.0", "--mirror=https://127.0.0.1:1"), "cannot look for tool v1.1.0"),
        (("tool", "v1.1.0", "--mirror=http://127.0.0.1:1"), "uses plain HTTP"),
    ],
)
def test_an_error_changes_nothing(project: Project, upstream: Server, words: tuple[str, ...], message: str) -> None:
    before = contents(project)
    mirror = () if "--mirror=" in words[-1] else (f"--mirror={upstream.url}",)
    output = bump(project, *words, *mirror, fails=True)
    assert message in output
    assert output.count("ERROR") == 1 and "Traceback" not in output
    assert contents(project) == before


def test_all_files_change_or_none(tmp_path: Path) -> None:
    files = {tmp_path / "first": "new", tmp_path / "second": "\ud800"}  # the second one cannot be written
    for path in files:
        path.write_text("old")
    with pytest.raises(UnicodeEncodeError):
        replace_files(files)
    assert {path: path.read_text() for path in tmp_path.iterdir()} == dict.fromkeys(files, "old")


def test_writing_the_pins_changes_nothing() -> None:
    assert pins_as_text(binaries.load_pins()) == binaries.PINS.read_text()
