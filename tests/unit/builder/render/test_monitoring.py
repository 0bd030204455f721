"""The objects and node files of monitoring.namespace, and the sample rules for Prometheus."""

import json
import re
from dataclasses import replace
from pathlib import Path

from cryptography import x509

from nodebake.agent.metrics.gauges import Gauge
from nodebake.builder.credentials import certificates, store
from nodebake.builder.model.resources import ADDON_LABEL
from nodebake.builder.render import monitoring
from nodebake.protocol import paths
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.monitoring import prometheus
from tests.support.security.certificates import data

CLUSTER = replace(samples.balanced(), monitoring_namespace="monitoring")


def test_the_namespace_is_created_if_necessary_and_never_deleted() -> None:
    assert monitoring.objects(samples.ha(), b"", []) == []
    namespace, config_map = monitoring.objects(CLUSTER, b"", [])
    assert ADDON_LABEL not in namespace["metadata"]["labels"]
    assert ADDON_LABEL in config_map["metadata"]["labels"]
    assert monitoring.objects(CLUSTER, b"", [namespace]) == [config_map]


def test_5000_workers_fit_and_denied_machines_get_no_token() -> None:
    worker = samples.node("w" * 63, "worker", 200)
    cluster = replace(CLUSTER, nodes=(worker,) * 5000 + (worker._replace(denied=True),))
    config_map = monitoring.objects(cluster, b"", [])[-1]
    assert len(json.loads(config_map["data"]["role-worker.json"])) == 5000
    assert len(json.dumps(config_map)) < 1 << 20


def test_only_machines_without_a_kubelet_get_a_certificate_and_only_as_servers(tmp_path: Path) -> None:
    before = store.open(tmp_path / "secrets", samples.balanced(), now=artifacts.NOW)
    after = store.open(tmp_path / "secrets", CLUSTER, now=artifacts.NOW)
    for node in CLUSTER.nodes:
        old = certificates.for_node(samples.balanced(), node, before)
        new = {file.path: file for file in certificates.for_node(CLUSTER, node, after) if file not in old}
        assert list(new) == ([] if node.runs_kubelet else [paths.METRICS_CERTIFICATE, paths.METRICS_KEY])
        if new:
            extension = x509.load_pem_x509_certificate(
                data(new[paths.METRICS_CERTIFICATE])
            ).extensions.get_extension_for_class
            assert list(extension(x509.ExtendedKeyUsage).value) == [x509.OID_SERVER_AUTH]
            assert list(extension(x509.SubjectAlternativeName).value) == [x509.IPAddress(node.address)]


def test_the_rules_use_only_metrics_that_the_agent_has() -> None:
    assert set(re.findall(r"nodebake_\w+", prometheus.VALUES.read_text())) <= {gauge.metric for gauge in Gauge}
