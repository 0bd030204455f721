"""Read the metrics of an etcd member."""

import ssl
from unittest.mock import patch

from nodebake.agent.etcd import client
from tests.support.servers import serving


def test_reading_metrics_sets_up_no_tls() -> None:
    """With Python 3.13, each new HTTPSHandler loads all of the system's CAs, and metrics are read every few seconds."""
    with serving() as member, patch("urllib.request.HTTPSHandler.__init__", side_effect=ssl.SSLError):
        client.metrics(f"{member.url}/metrics")
    assert member.paths() == ["/metrics"]


def test_metrics_are_empty_after_an_error() -> None:
    with serving() as member:
        assert client.metrics(f"{member.url}/missing") == ""
