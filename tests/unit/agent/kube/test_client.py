"""The client repeats a read that the API server refuses for the moment."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.kube import client
from nodebake.agent.kube.client import Api, ApiError, Response

TOO_EARLY = Response(429, b'{"message": "storage is (re)initializing"}')
EMPTY_LIST = Response(200, b'{"items": [], "metadata": {}}')


def answering(monkeypatch: pytest.MonkeyPatch, *responses: Response) -> Api:
    monkeypatch.setattr(client.time, "sleep", lambda _: None)
    monkeypatch.setattr(client.ssl, "create_default_context", Mock(return_value=Mock(verify_flags=0)))
    monkeypatch.setattr(client.Connection, "exchange", Mock(side_effect=responses))
    return Api("https://127.0.0.1:6443", Path("ca.crt"), Mock())


def test_a_list_waits_for_the_cache_of_a_custom_resource(monkeypatch: pytest.MonkeyPatch) -> None:
    api = answering(monkeypatch, TOO_EARLY, TOO_EARLY, EMPTY_LIST)
    assert list(api.items("/apis/example.com/v1/catalogs", labelSelector="a=b")) == []


@pytest.mark.parametrize(("method", "refusals"), [("GET", 4), ("POST", 1)])
def test_a_lasting_refusal_and_a_refused_write_fail(
    monkeypatch: pytest.MonkeyPatch, method: str, refusals: int
) -> None:
    api = answering(monkeypatch, *[TOO_EARLY] * refusals, EMPTY_LIST)
    with pytest.raises(ApiError, match="HTTP 429"):
        api.call(method, "/apis/example.com/v1/catalogs")
