"""Run OpenSCAP, which checks a machine against the CIS benchmark for Debian 13."""

import re
from collections import Counter
from collections.abc import Mapping
from fnmatch import filter as matching
from pathlib import Path

from nodebake.builder.lab import host
from tests.lab.harness import rootfs
from tests.lab.harness.machine import Machine
from tests.support.manual import runbook

_FOLDER = "/run/openscap"  # on the machine
_CONTENT = "ssg-debian13-ds.xml"
# The exit code 2 means that a rule has failed.
_SCAN = f"""
cd {_FOLDER}
export OSCAP_SCHEMA_PATH=$PWD/share/openscap/schemas OSCAP_CPE_PATH=$PWD/share/openscap/cpe
lib/*-linux-gnu/ld-linux-* --library-path $PWD/lib/*-linux-gnu \
    bin/oscap xccdf eval --skip-validation --progress --profile cis_level1_server {_CONTENT} || test $? = 2
"""


def obtain() -> tuple[Path, Path]:
    """Return the scanner's /usr, and the file with the rules. The first call downloads both."""
    content = rootfs.obtain(rootfs.SCAP_CONTENT) / "usr/share/xml/scap/ssg/content" / _CONTENT
    return rootfs.obtain(rootfs.OPENSCAP) / "usr", content


def scan(container: Machine) -> dict[str, str]:
    """Return the result of each rule, for example {"sshd_enable_pam": "pass"}."""
    target = f"/proc/{container.pid}/root{_FOLDER}"
    for source in obtain():
        host.run(["cp", "--archive", source, target], timeout=300)
    output = container.run(_SCAN, timeout=1200).stdout
    container.run("rm", "-r", _FOLDER)
    return dict(re.findall(r"content_rule_(\S+):(\w+)$", output, re.MULTILINE))


def assert_explained(results: Mapping[str, str]) -> None:
    """Assert that the reference has a reason for each rule that does not pass, and no outdated reason."""
    count = Counter(results.values())
    assert count["pass"] >= 200, f"most rules did not apply: {count}"
    failed = {rule for rule, result in results.items() if result not in ("pass", "notapplicable")}
    page = runbook.section("cis-benchmark-for-debian-13").partition("## Rules that fail")[2]
    always, _ = page.split("## Rules that depend on the machine")
    explained = {rule for pattern in _patterns(page) for rule in matching(failed, pattern)}
    unexplained = {rule: results[rule] for rule in sorted(failed - explained)}
    outdated = [pattern for pattern in _patterns(always) if not matching(failed, pattern)]
    assert not unexplained and not outdated, f"without a reason: {unexplained}; no longer failing: {outdated}"


def _patterns(text: str) -> list[str]:
    first_cells = re.findall(r"^\| (.*?) \|", text, re.MULTILINE)
    return re.findall(r"`(.*?)`", " ".join(first_cells))
