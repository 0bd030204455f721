"""Open a page in Debian's chromium, and measure it there."""

import html
import json
import re
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

# The pages are in frames, because chromium's window cannot be narrower than 500 pixels.
_SCRIPT = r"""
const luminance = color => color.match(/[\d.]+/g).slice(0, 3)  // WCAG 2.2, "relative luminance"
  .map(value => value / 255).map(value => value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4)
  .reduce((sum, value, index) => sum + value * [0.2126, 0.7152, 0.0722][index], 0);
function background(element) {
  const color = getComputedStyle(element).backgroundColor;
  return color == "rgba(0, 0, 0, 0)" ? background(element.parentElement) : luminance(color);
}
function contrast(element) {
  const ratio = (luminance(getComputedStyle(element).color) + 0.05) / (background(element) + 0.05);
  return Math.max(ratio, 1 / ratio);
}
function measure(frame) {
  const page = frame.contentDocument;
  const height = page.documentElement.scrollHeight;
  const seconds = frame.contentWindow.performance.now() / 1000;
  page.querySelectorAll("details").forEach(list => list.open = true);
  const worst = Math.min(...new Set([...page.body.querySelectorAll("*")].map(contrast)));
  frame.title = JSON.stringify([seconds, height, page.documentElement.scrollWidth, background(page.body) < 0.5, worst]);
}
"""


class View(NamedTuple):
    """A page as the browser shows it.

    Attributes:
        seconds: From the start of the navigation until the page is loaded and laid out.
        height: In pixels, as the page opens.
        width: In pixels, with all lists open.
        contrast: The lowest ratio of any text and its background, from 1 to 21.
    """

    seconds: float
    height: int
    width: int
    is_dark: bool
    contrast: float


def load(url: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Open a page without access to other hosts. Standard output has the DOM, and standard error the console."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        command = [
            "chromium",
            "--headless",
            "--no-sandbox",  # the sandbox does not start as root
            "--hide-scrollbars",
            "--enable-logging=stderr",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            f"--user-data-dir={profile}",
        ]
        return subprocess.run([*command, *options, "--dump-dom", url], capture_output=True, text=True)


def views(windows: Sequence[tuple[Path, int, str]]) -> list[View]:
    """Open pages at the same time. Each window has a page, a width in pixels, and "light" or "dark"."""
    frames = "".join(
        f'<iframe src="{page.as_uri()}" width="{width}" style="color-scheme: {mode}" onload="measure(this)"></iframe>'
        for page, width, mode in windows
    )
    with tempfile.TemporaryDirectory() as folder:
        outer = Path(folder, "frames.html")
        outer.write_text(f"<!DOCTYPE html><script>{_SCRIPT}</script>{frames}")
        done = load(outer.as_uri(), "--allow-file-access-from-files")
    results = re.findall(r'title="(.*?)"', done.stdout)
    assert len(results) == len(windows), done.stderr
    return [View(*json.loads(html.unescape(result))) for result in results]
