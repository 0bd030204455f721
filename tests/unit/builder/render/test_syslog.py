"""The effects of monitoring.syslog on the build."""

from pathlib import Path

import pytest

from nodebake.builder.checks import closure
from nodebake.builder.render import overlays
from nodebake.builder.report import firewall
from nodebake.protocol.machine import restarts
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.builder.cluster_files import cluster, errors, load
from tests.support.security.certificates import private_ca


def test_only_a_site_with_a_collector_gets_rsyslog_and_a_firewall_rule(tmp_path: Path) -> None:
    private_ca(tmp_path, "192.168.10.2")
    site = load(tmp_path, cluster("monitoring: {syslog: {server: 192.168.10.2, ca: ca.pem}}"))
    assert "rsyslog" in overlays.packages(site, "etcd")
    assert "rsyslog" not in overlays.packages(samples.ha(), "control-plane")
    assert [(rule.port.number, rule.destinations) for rule in firewall.outbound(site)] == [(6514, ["192.168.10.2"])]


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ("server: 192.168.10.2", "has no ca"),
        ("server: 192.168.10.2, ca: c.yaml", "cannot read a certificate"),
        ("server: 192.168.10.2, ca: key.pem", "contains a private key"),
        ("server: 'tls://192.168.10.2', ca: ca.pem", "not host:port"),
        ("server: logs.example.internal, ca: ca.pem", "cannot reach the log collector"),
    ],
)
def test_mistakes_are_refused_with_their_line(keys: str, problem: str, tmp_path: Path) -> None:
    private_ca(tmp_path, "192.168.10.2")
    [(line, _, message, _)] = errors(tmp_path, cluster(f"monitoring: {{syslog: {{{keys}}}}}"))
    assert line == 8 and problem in message


def test_the_artifact_is_complete_and_a_new_ca_restarts_only_the_sender(tmp_path: Path) -> None:
    private_ca(tmp_path, "192.168.10.2")
    site = load(tmp_path, cluster("monitoring: {syslog: {server: 192.168.10.2, ca: ca.pem}}", planes=1))
    node = site.node("p1")
    parts = artifacts.Parts(tmp_path / "cache", addons=True)
    parts.runtime |= dict.fromkeys(("bin/rsyslogd", "lib/rsyslog/imfile.so"), parts.runtime["bin/nft"])
    built = artifacts.fake_payload(tmp_path, site, node, parts)
    files = artifacts.node_files(site, node, parts, artifacts.secrets(tmp_path, site), built)
    shared = parts.payload(site, node)
    closure.check_machine(closure.check_payload(shared, site, node.role, node.arch, ()), site, node, files)
    before = {file.path: restarts.Content((file.data or b"").decode("latin-1")) for file in files}
    after = before | {"/etc/nodebake/syslog-ca.pem": restarts.Content("another")}
    assert restarts.impact(before, after).restarted == ("nodebake-logs.service",)
