"""Run an empty Kubernetes API server on the build host, for the duration of a check."""

from __future__ import annotations

import secrets
import shutil
import socket
import subprocess
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

import requests

from nodebake.builder.credentials import pki
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import api_json

PROGRAMS: Final = ("etcd", "kube-apiserver")
_TIMEOUT_S: Final = 300  # the start takes a few seconds
_NOT_READY: Final = (403, 404, 429, 503, 504)  # 403: admission is starting; 404: a new definition is not served yet
_ETCD: Final = (
    "--listen-client-urls=unix://etcd:0",
    "--advertise-client-urls=unix://etcd:0",
    "--listen-peer-urls=unix://peer:0",
    "--unsafe-no-fsync",
)
_API_SERVER: Final = (
    "--advertise-address=192.0.2.1",
    "--anonymous-auth=false",
    "--bind-address=127.0.0.1",
    "--cert-dir=.",
    "--disable-admission-plugins=NamespaceLifecycle",
    "--etcd-servers=unix://etcd:0",
    "--permit-port-sharing",
    "--service-account-issuer=check",
    "--service-account-key-file=key",
    "--service-account-signing-key-file=key",
    "--token-auth-file=tokens",
)


class ApiServer:
    """An API server on loopback, with a random token. Its etcd has only Unix sockets.

    Args:
        programs: Name -> file for PROGRAMS. The files need not be executable.
        folder: A temporary directory that only this user can read.
        stack: Ends the processes when it is closed.
    """

    def __init__(self, programs: Mapping[str, Path], folder: Path, stack: ExitStack) -> None:
        token = secrets.token_hex()
        (folder / "tokens").write_text(f"{token},check,check,system:masters\n")
        key = pki.new_key("ecdsa-p256")
        (folder / "key").write_bytes(key + pki.public_pem(key))
        reservation = stack.enter_context(socket.socket())  # keeps the port from other programs
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reservation.bind(("127.0.0.1", 0))
        self._port = reservation.getsockname()[1]
        self._session = stack.enter_context(requests.Session())
        self._session.trust_env = False  # no proxy, and no login from .netrc
        self._session.verify = str(folder / "apiserver.crt")
        self._session.headers["Authorization"] = f"Bearer {token}"
        self._session.headers["Content-Type"] = "application/apply-patch+yaml"
        self._log = folder / "log"
        self._processes = []
        for name, flags in zip(PROGRAMS, (_ETCD, (*_API_SERVER, f"--secure-port={self._port}")), strict=True):
            shutil.copyfile(programs[name], folder / name).chmod(0o700)
            command = ["setpriv", "--pdeathsig=KILL", f"./{name}", *flags]  # a killed build leaves no server behind
            with self._log.open("ab") as log:
                process = stack.enter_context(subprocess.Popen(command, cwd=folder, env={}, stdout=log, stderr=log))
            stack.callback(process.kill)
            self._processes.append(process)

    def apply(self, collection: str, item: Object, **options: str) -> Object | None:
        """Apply an object below a URL path, as a control plane does. Return the Status of a refusal, or None.

        Raises:
            BakeError: The server does not work on this host.
        """
        url = f"https://127.0.0.1:{self._port}{collection}/{quote(item['metadata']['name'], safe='')}"
        query = {"fieldManager": "nodebake", "fieldValidation": "Strict", **options}
        deadline = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline and all(process.poll() is None for process in self._processes):
            with suppress(OSError):
                response = self._session.patch(url, api_json.encode(item), params=query, timeout=_TIMEOUT_S)
                if response.status_code not in _NOT_READY:
                    return None if response.ok else dict(response.json())
            time.sleep(0.1)
        reason = self._log.read_text(errors="replace").strip().rpartition("\n")[2][:500]
        remedy = f"check that this host has free memory, and can run programs in {self._log.parents[1]}"
        raise BakeError(f"cannot check {collection} with kube-apiserver: {reason}", remedy=remedy)
