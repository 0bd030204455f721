"""A stop holds for every command that builds, also when its check is up to date."""

import json
import re

import pytest

from tests.conftest import copy_project
from tests.support.applications.chart_site import claim
from tests.support.builder.doit_runs import add_cluster, tasks_in

pytestmark = [pytest.mark.built, pytest.mark.gate]
SITE = """\
apiVersion: nodebake/v1
name: site
media: {type: thin}
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1}
nodes: [{name: control-1, role: control-plane, address: 192.168.10.11}]
extraObjects: [objects.yaml]
"""
LINES = ['  - "no-backup-target:default/first"', '  - "no-backup-target:default/second"']
OPTED_OUT = claim("cache, annotations: {nodebake.local/backup: 'false'}")


def lines_to_paste(output):
    return re.findall(r'(?m)^  - ".*"$', output)


def test_a_site_stops_until_the_printed_lines_are_pasted(tmp_path, warm_cache):
    site = add_cluster(copy_project(tmp_path / "project"), "site", SITE)
    objects = site.file.with_name("objects.yaml")
    objects.write_text("\n---\n".join([claim("first"), claim("second", "2Gi"), OPTED_OUT]))
    for words in ("", "", "node:control-1", "update", "boot", "charts", "export"):
        output = site.doit(*words.split(), fails=True)
        assert lines_to_paste(output) == LINES and not tasks_in(output), words
    assert tasks_in(site.doit("--continue", fails=True)) <= {"schema"}
    code, result = site.json("validate")
    assert code == 3 and result["stops"] == [json.loads(line.removeprefix("  - ")) for line in LINES]
    assert not list(site.build.parent.glob("**/site*.tar")) and not site.times()
    history = site.file.with_suffix(".history")
    assert site.json("info")[1]["generation"]["number"] == 0

    site.file.write_text("\n".join([f"{SITE}acknowledgedWarnings:", *LINES, ""]))
    site.doit("node:control-1")
    recorded = history.read_bytes()
    objects.write_text("\n---\n".join([claim("first"), claim("second", "1Gi"), OPTED_OUT]))
    assert lines_to_paste(site.doit("update", fails=True)) == [
        '  - "rejected-upgrade:PersistentVolumeClaim/default/second"'
    ]
    assert history.read_bytes() == recorded and not list(site.build.parent.glob("updates/*.tar"))
    for words in ("diff", "info", "admin binaries", "rekey control-1", "reveal control-1"):
        site.doit(*words.split())
    objects.write_text("\n---\n".join([claim("first"), claim("second", "2Gi"), OPTED_OUT]))
    site.doit("node:control-1")
