"""The documentation site works in a real browser, without any other host."""

import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.builder import browser
from tests.support.needs import unavailable

pytestmark = [pytest.mark.built, pytest.mark.needs("chromium")]

ROOT = Path(__file__).parents[3]
MEASURE = """<script>
onload = () => document.body.dataset.cutOff = [...document.querySelectorAll(".table-wrapper")]
  .filter(table => table.scrollWidth > table.clientWidth).map(table => `${table.title} ${table.scrollWidth}px`);
</script>"""


class SameOriginHandler(SimpleHTTPRequestHandler):
    """Make the browser log each request to another host on its console."""

    def end_headers(self) -> None:
        self.send_header("Content-Security-Policy", "default-src 'self' 'unsafe-inline' data:")
        super().end_headers()


@pytest.fixture(scope="module")
def site(module_path: Path) -> Iterator[str]:
    """Build and serve the site, and return its URL."""
    if find_spec("sphinx") is None:
        unavailable("this test needs Sphinx: run .venv/bin/pip install -e '.[docs]'")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run([ROOT / ".ci/docs", module_path], env=os.environ | {"PATH": path}, check=True)
    (module_path / "foreign.html").write_text('<script src="https://cdn.example/script.js"></script>')
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SameOriginHandler, directory=str(module_path))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def visit(url: str) -> str:
    """Return a page after its scripts have run. Assert that the console is empty."""
    page = browser.load(url, "--virtual-time-budget=20000", "--window-size=1280,900")
    messages = [line for line in page.stderr.splitlines() if ":CONSOLE" in line]
    assert not messages, "\n".join(messages)
    return page.stdout


def test_the_start_page_has_the_pages_in_groups_in_its_navigation(site: str) -> None:
    group = visit(site).partition('"caption-text">Repairs<')[2].partition("</ul>")[0]
    assert 'href="recover-etcd.html"' in group
    assert "add-and-remove-machines" not in group


@pytest.mark.usefixtures("site")
def test_the_site_has_no_test_records(module_path: Path) -> None:
    assert not (module_path / "tests/lab").exists()
    assert [page.name for page in module_path.rglob("*.html") if "::test_" in page.read_text()] == []


def test_no_table_is_cut_off(site: str, module_path: Path) -> None:
    """Measure the tables of all pages inside one page, because loading each page would take minutes."""
    wrapper = re.compile(r'<div (class="table-wrapper.*?</table>\s*</div>)', re.DOTALL)
    tables = [
        f'<div title="{page.name}" {table}'
        for page in module_path.rglob("*.html")
        for table in wrapper.findall(page.read_text())
    ]
    assert tables
    template = (module_path / "README.html").read_text()
    (module_path / "tables.htm").write_text(template.replace("</article>", f"{''.join(tables)}{MEASURE}</article>"))
    assert re.findall(r'data-cut-off="(.*?)"', visit(f"{site}/tables.htm")) == [""]


def test_search_puts_the_page_about_updates_first(site: str) -> None:
    results = visit(f"{site}/search.html?q=upgrade+kubernetes").partition('id="search-results"')[2]
    assert "update-the-cluster.html" in re.findall(r'href="(.*?)"', results)[0]


def test_search_finds_the_page_for_a_symptom(site: str) -> None:
    results = visit(f"{site}/search.html?q=DiskPressure").partition('id="search-results"')[2]
    assert "fix-a-node.html" in results
    assert "recover-etcd.html" not in results


def test_a_request_to_another_host_is_noticed(site: str) -> None:
    with pytest.raises(AssertionError, match=r"cdn\.example"):
        visit(f"{site}/foreign.html")
