"""The documents agree with each other and with the code."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from nodebake import kubectl_plugin
from nodebake.builder.commands import table
from nodebake.builder.sources.components import load_components
from nodebake.protocol.exit_codes import FIRST_BOOT_REASONS, ExitCode
from nodebake.protocol.versions import NODEBAKE_VERSION
from tests.lab.previous_release import PREVIOUS
from tests.support import command_reference
from tests.support.runbook import DOCS, REFERENCE, RUNBOOK, steps

ROOT = Path(__file__).parent.parent
CHANGELOG = ROOT / ".github" / "CHANGELOG.md"


def files() -> list[Path]:
    """Return all files of the project, without what git ignores."""
    listed = subprocess.run(["git", "ls-files", "-co", "--exclude-standard", "-z"], cwd=ROOT, capture_output=True)
    return [path for name in listed.stdout.decode().split("\0") if name and (path := ROOT / name).is_file()]


def documents() -> list[Path]:
    return [path for path in files() if path.suffix == ".md"]


def prose(document: Path) -> str:
    """Return a document without its blocks of code."""
    return re.sub(r"^ *```.*?^ *```$", "", document.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors(document: Path) -> set[str]:
    """Return the anchors that a code host gives to the headings of a document."""
    headings = re.findall(r"^#+ (.+)$", prose(document), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).strip().lower().replace(" ", "-") for heading in headings}


def links(document: Path) -> list[tuple[Path, str]]:
    """Return the file and the anchor of each link of a document, except links to web sites."""
    targets = []
    for groups in re.findall(r"\]\(([^)\s]+)\)|(?:src|srcset|href)=\"([^\"]+)\"", prose(document)):
        path, _, anchor = "".join(groups).partition("#")
        if not path.startswith(("https:", "http:")):
            targets.append(((document.parent / path).resolve() if path else document, anchor))
    return targets


def broken_links(document: Path) -> list[str]:
    """Return the links of a document that lead to no file, or to no heading of that file."""
    return [
        f"{document}: {target}#{anchor}"
        for target, anchor in links(document)
        if not target.is_file() or (anchor and anchor not in anchors(target))
    ]


def test_links_lead_to_files_and_headings_of_the_project() -> None:
    assert ROOT / "README.md" in documents()
    assert [link for document in documents() for link in broken_links(document)] == []
    assert [target for document in documents() for target, _ in links(document) if ROOT not in target.parents] == []


def test_broken_links_are_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# A `title`\n[1](page.md#a-title) [2](#a-title) [3](#gone) [4](gone.md)\n```\n# gone\n```\n")
    assert broken_links(page) == [f"{page}: {page}#gone", f"{page}: {tmp_path}/gone.md#"]


def test_every_page_is_reachable_from_the_index() -> None:
    """The index links to each page itself, or to the runbook's index, which links to the page."""
    indexes = [DOCS / "README.md", RUNBOOK / "README.md"]
    listed = {target for index in indexes for target, _ in links(index)}
    assert set(DOCS.rglob("*.md")) - listed <= {DOCS / "README.md"}
    assert DOCS / "README.md" in {target for target, _ in links(ROOT / "README.md")}


def test_the_pages_of_the_runbook_are_named_after_their_titles() -> None:
    """On a machine, an operator finds a page by its file name."""
    for page in RUNBOOK.glob("[a-z]*.md"):
        title = page.read_text().partition("\n")[0].removeprefix("# ").lower()
        assert page.stem == title.replace("'s", "").replace(" ", "-")


def test_the_runbook_says_when_a_page_is_not_on_the_machines() -> None:
    """Machines have only the runbook. Other pages are named by their path, with the words "on the build host"."""
    for page in RUNBOOK.iterdir():
        assert [target for target, _ in links(page) if target.parent != RUNBOOK] == [], page.name
        text = " ".join(page.read_text().split())
        for path, location in re.findall(r"`((?:recipes|overlays|tests)/[^`]+\.md)`( on the build host)?", text):
            assert (ROOT / path).is_file(), page.name
            assert location, f"{page.name}: {path}"


@pytest.mark.parametrize("program", ["doit", "nodebake"])
def test_the_reference_of_commands_is_current(program: str, request: pytest.FixtureRequest) -> None:
    text = command_reference.doit_page() if program == "doit" else command_reference.nodebake_page()
    page = REFERENCE / f"{program}.md"
    if request.config.getoption("--update-golden"):
        page.write_text(text)
    assert page.read_text() == text, "to write the page again: pytest --update-golden tests/test_documents.py"


def test_every_exit_code_is_described() -> None:
    rows = "".join(f"| {code} | {reason} |\n" for code, reason in FIRST_BOOT_REASONS.items())
    assert f"|---|---|\n{rows}" in (RUNBOOK / "first-boot-exit-codes.md").read_text()
    section = (REFERENCE / "exit-codes.md").read_text().partition("## `nodebake`")[2]
    assert [code for code in ExitCode if code not in FIRST_BOOT_REASONS and f"\n| {code} |" not in section] == []


def test_the_architecture_names_every_package_and_only_files_that_exist() -> None:
    text = (DOCS / "explanation" / "architecture.md").read_text()
    folders = [ROOT, *(ROOT / "recipes" / name for name in ("", "nodebake", "nodebake/builder", "nodebake/agent"))]
    paths = set(re.findall(r"`([\w/]+(?:/|\.py))`", text))
    assert {path for path in paths if not any((folder / path).exists() for folder in folders)} == set()
    assert {f"{file.parent.name}/" for folder in folders[1:] for file in folder.glob("*/__init__.py")} <= paths


def test_the_readme_stays_short_and_current() -> None:
    text = (ROOT / "README.md").read_text()
    assert len(text.splitlines()) <= 200, "move details to recipes/docs/"
    assert f"Kubernetes {load_components()['kubernetes'].version}" in text


def source_text() -> str:
    """Return all programs and manifests as one text, in which each string literal is on one line."""
    named = [path for path in files() if path.relative_to(ROOT).parts[0] in ("dodo.py", "recipes", "overlays")]
    sources = [path for path in named if path.suffix not in (".md", ".txt", ".sum")]
    return re.sub(r"""["']\n\s*f?["']""", "", "\n".join(path.read_text() for path in sources))


def test_messages_name_procedures_that_exist() -> None:
    named = re.findall(r'"([^"\n]+)" in (/?[\w/.-]+\.md)', source_text())
    assert named
    for title, document in named:
        path = document.replace("/opt/nodebake/", "recipes/docs/")  # the copy on the machines
        assert re.search(rf"^##+ {re.escape(title)}$", (ROOT / path).read_text(), re.MULTILINE), title


def test_the_code_names_documents_that_exist() -> None:
    text = re.sub(r"(/opt/nodebake/runbook|\{(paths\.)?RUNBOOK\})/", "recipes/docs/runbook/", source_text())
    paths = set(re.findall(r"\b(?:recipes|overlays)/[\w/.-]+\.md", text))
    assert paths
    assert {path for path in paths if not (ROOT / path).is_file()} == set()


def test_documents_name_commands_that_exist() -> None:
    text = "\n".join(path.read_text() for path in documents() if path != CHANGELOG)
    doit_words = {*table.tasks(), *table.COMMANDS, *(option.name for option in table.ARGUMENTS)}
    assert set(re.findall(r"[`/]doit ([a-z]+)", text)) <= doit_words
    commands = command_reference.nodebake_commands()
    for plugin, command, arguments in re.findall(r"(kubectl )?(?<![\w/-])nodebake ([a-z][a-z-]*)([^`\n]*)", text):
        if plugin and command == "grant":  # the machines have no such command
            continue
        assert command in (kubectl_plugin.COMMANDS if plugin else commands)
        usage = command_reference.whole_usage(commands[command]) + ("--node --output --kubeconfig" if plugin else "")
        for option in re.findall(r"(?<= )--[a-z-]+", arguments):
            assert option in usage, f"nodebake {command} {option}"


def test_the_runbook_quotes_messages_as_they_are() -> None:
    """After you reword a message, correct recipes/docs/runbook/README.md too."""
    foreign = {"incompatible with current running cluster", "database space exceeded"}  # of etcd
    tables = (RUNBOOK / "README.md").read_text().partition("\n## Find your symptom\n")[2].partition("\n## ")[0]
    symptoms = [line.split(" | ")[0] for line in tables.splitlines() if line.startswith("| ")]
    quoted = {text for symptom in symptoms for text in re.findall(r"`([^`]+)`", symptom)}
    quoted = {text for text in quoted - foreign if not text.startswith(("kubectl", "journalctl"))}
    sources = source_text()
    assert quoted
    assert {text for text in quoted if text not in sources} == set()


def test_each_procedure_of_the_runbook_is_listed_and_has_a_test() -> None:
    index = (RUNBOOK / "README.md").read_text()
    without_machine = [ROOT / "tests/unit/protocol/test_archive.py", ROOT / "tests/integration/test_git_habits.py"]
    tests = "".join(path.read_text() for path in (*ROOT.glob("tests/lab/*.py"), *without_machine))
    pages = [page.stem for page in RUNBOOK.glob("[a-z]*.md")]
    assert pages and [page for page in pages if f"({page}.md)" not in index] == []
    assert [page for page in pages if steps(page) and f'"{page}"' not in tests] == []


def test_the_changelog_the_readme_and_the_previous_release_follow_the_version() -> None:
    """If this fails, a step of .github/RELEASING.md is missing."""
    sections = dict(re.findall(r"^## (\S+) \((.+)\)$", CHANGELOG.read_text(), re.MULTILINE))
    current, previous, *_ = sections
    released = sections[current] != "unreleased"
    assert (current if released else f"{current}.dev0") == NODEBAKE_VERSION
    link = f"[Version {current if released else previous}](.github/CHANGELOG.md)"
    assert f"{link}{'' if released else ' and unreleased changes'}, with" in (ROOT / "README.md").read_text()
    assert previous == PREVIOUS.version
