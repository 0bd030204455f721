"""Run the content services of a cluster's control planes on loopback addresses."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from nodebake.agent.content.client import Client, client_context
from nodebake.agent.kube.client_certificates import Authority, issue
from nodebake.builder.credentials.profiles import CONTENT_CA, PKI
from tests.support.layout import Layout, Running


@contextmanager
def serving(machine: Layout) -> Iterator[Running]:
    with machine.running("nodebake-content.service", f"--address={machine.node.address}") as service:
        service.until("serving")
        yield service
        assert "Traceback" not in service.said, service.said


def certificate(machine: Layout, user: str) -> Path:
    """Return a file with a client certificate of the cluster's main CA, and its key."""
    authority = Authority(*(machine.path(f"{PKI}/kubernetes-ca.{kind}") for kind in ("crt", "key")))
    file = machine.path(f"{user}.pem")
    now = datetime.now(UTC)
    file.write_bytes(issue(authority, user, None, now - timedelta(hours=1), now + timedelta(hours=1)))
    return file


def client(machine: Layout, user: str = "root", token: str = "") -> Client:
    """Return a client. user: "root" of a control plane, "" for none, or the name in a certificate"""
    if user == "root":
        files = [machine.path(f"{PKI}/content.{kind}") for kind in ("crt", "key")]
    elif user:
        files = [certificate(machine, user)]
    else:
        files = []
    return Client(str(machine.node.address), client_context(*files, authority=machine.path(CONTENT_CA)), 60, token)
