"""The documents agree with each other and with the code."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path

from recipes.agent.cli import parser
from recipes.sources.components import load_components
from tests.support.runbook import REFERENCE, RUNBOOK, steps

ROOT = Path(__file__).parent.parent


def files() -> list[Path]:
    """Return all files of the project, without what git ignores."""
    listed = subprocess.run(["git", "ls-files", "-co", "--exclude-standard", "-z"], cwd=ROOT, capture_output=True)
    return [path for name in listed.stdout.decode().split("\0") if name and (path := ROOT / name).is_file()]


def anchors(document: Path) -> set[str]:
    """Return the anchors that a code host gives to the headings of a document."""
    text = re.sub(r"^ *```.*?^ *```$", "", document.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).strip().lower().replace(" ", "-") for heading in headings}


def broken_links(document: Path) -> list[str]:
    """Return the links of a document that lead to no file of the project, or to no heading of it."""
    broken = []
    for link in re.findall(r"\]\(([^)\s]+)\)|(?:src|srcset|href)=\"([^\"]+)\"", document.read_text()):
        path, _, anchor = "".join(link).partition("#")
        if path.startswith(("https:", "http:")):
            continue
        target = (document.parent / path).resolve() if path else document
        is_there = target.exists() and target.is_relative_to(ROOT)
        if not is_there or (anchor and anchor not in anchors(target)):
            broken.append(f"{document.relative_to(ROOT)}: {''.join(link)}")
    return broken


def test_links_in_documents_lead_somewhere() -> None:
    documents = [path for path in files() if path.suffix == ".md"]
    assert ROOT / "README.md" in documents
    assert [link for document in documents for link in broken_links(document)] == []


def test_the_readme_stays_short_and_current() -> None:
    text = (ROOT / "README.md").read_text()
    assert len(text.splitlines()) <= 200, "move details to the README of the folder that they describe"
    assert f"Kubernetes {load_components()['kubernetes'].version}" in text


def source_text() -> str:
    """Return all programs and manifests as one text, in which each string literal is on one line."""
    named = [path for path in files() if path.relative_to(ROOT).parts[0] in ("dodo.py", "recipes", "overlays")]
    sources = [path for path in named if path.suffix not in (".md", ".txt", ".sum")]
    return re.sub(r"""["']\n\s*f?["']""", "", "\n".join(path.read_text() for path in sources))


def test_messages_name_procedures_that_exist() -> None:
    named = re.findall(r'"([^"\n]+)" in (/?[\w/.-]+\.md)', source_text())
    assert len(named) >= 2
    for title, document in named:
        path = document.replace("/opt/nodebake/", "recipes/docs/")  # the copy on the machines
        assert re.search(rf"^##+ {re.escape(title)}$", (ROOT / path).read_text(), re.MULTILINE), title


def test_documents_name_commands_that_exist() -> None:
    documents = [ROOT / "README.md", *RUNBOOK.iterdir(), REFERENCE / "cluster-file.md"]
    text = "\n".join(path.read_text() for path in documents)
    tasks = re.findall(r"^def task_([a-z]+)", (ROOT / "dodo.py").read_text(), re.MULTILINE)
    plugins = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["doit"]["plugins"]["command"]
    options = ["cluster", "key", "mirror", "secrets", "source"]
    assert set(re.findall(r"\bdoit ([a-z]+)", text)) <= {*tasks, *plugins, *options, "list"}
    commands = re.findall(r"^    ([a-z-]+)", parser.build().format_help(), re.MULTILINE)
    assert set(re.findall(r"\bnodebake ([a-z-]+)", text)) <= set(commands)


def test_the_runbook_quotes_messages_as_they_are() -> None:
    """After you reword a message, correct recipes/docs/runbook/README.md too."""
    foreign = {"incompatible with current running cluster", "database space exceeded"}  # of etcd
    tables = (RUNBOOK / "README.md").read_text().partition("\n## Find your symptom\n")[2].partition("\n## ")[0]
    symptoms = [line.split(" | ")[0] for line in tables.splitlines() if line.startswith("| ")]
    quoted = {text for symptom in symptoms for text in re.findall(r"`([^`]+)`", symptom)}
    quoted = {text for text in quoted - foreign if not text.startswith(("kubectl", "journalctl"))}
    sources = source_text()
    assert len(quoted) >= 20
    assert {text for text in quoted if text not in sources} == set()


def test_each_procedure_of_the_runbook_is_listed_and_has_a_test_in_the_lab() -> None:
    index = (RUNBOOK / "README.md").read_text()
    tests = "".join(path.read_text() for path in ROOT.glob("tests/lab/*.py"))
    pages = [page.stem for page in RUNBOOK.glob("[a-z]*.md")]
    assert pages and [page for page in pages if f"({page}.md)" not in index] == []
    assert [page for page in pages if steps(page) and f'"{page}"' not in tests] == []
