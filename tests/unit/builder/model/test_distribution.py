"""The URLs from which machines with thin media download their payload."""

import pytest

from nodebake.builder.model import distribution
from tests.support import samples


@pytest.mark.parametrize(
    ("server", "urls"),
    [
        ("http://10.0.0.1:8080/a/", ["http://10.0.0.1:8080/a"]),
        ("https://files.test", ["https://files.test"]),
        (None, [f"https://192.168.10.1{number}:6444/payloads" for number in (1, 2, 3)]),
    ],
)
def test_the_urls_from_which_a_machine_downloads(server: str | None, urls: list[str]) -> None:
    cluster = samples.ha(payload_server=server)
    thin = cluster.workers[0]._replace(media="thin")
    download = distribution.fetch(cluster, thin, size=1)
    assert download is not None
    assert download.url.split() == urls


def test_a_machine_with_full_media_downloads_nothing() -> None:
    cluster = samples.ha(payload_server="https://files.test")
    assert distribution.fetch(cluster, cluster.workers[0], size=1) is None
