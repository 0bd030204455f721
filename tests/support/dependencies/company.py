"""A company network on loopback: a CA, Debian's docker-registry in two roles, and tinyproxy with a login."""

import base64
import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, utils

from tests.support.needs import require
from tests.support.security.certificates import private_ca
from tests.support.servers import Answer, Request, Server, body, serving, status

PASSWORD = "hunter2-of-the-company"  # of the user robot, everywhere
BASIC = "Basic " + base64.b64encode(f"robot:{PASSWORD}".encode()).decode()
_BCRYPT = "$2b$04$L9imocBJmn1spjTbYJ/X5u8iyzn4EZzmrTltyBlhVGDnVq.3gtQ0m"


class Company:
    """The servers, which run until `stack` closes. Each has TLS with the company's CA, and needs the login.

    Attributes:
        ca: The CA's certificate.
        tls: Certificate and key for localhost.
        registry: Host and port of a registry that takes tokens, as Harbor does.
        cache: Host and port of a pull-through cache of that registry. It takes the password itself.
        files: A web server, whose answers the tests set.
        file_host: Host and port of that server.
        expired_tokens: How many of the next tokens have expired when they are issued.
        proxy: URL of the proxy, with its login. It has no TLS, and connects only to localhost.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        require("docker-registry", "tinyproxy")
        self.folder = folder
        self._stack = stack
        self.ca = folder / "company-ca.pem"
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.ca)
        self.tls = (folder / "server.pem", folder / "server.pem")
        authority.issue_cert("localhost", "127.0.0.1").private_key_and_cert_chain_pem.write_to_path(self.tls[0])
        self.files: Server = stack.enter_context(serving(self.tls))
        self.file_host = f"localhost:{self.files.address[1]}"

        self.expired_tokens = 0
        self._signer = private_ca(folder, "tokens")
        self.files.answers["/token"] = [with_login(self._issue_token)]
        realm = f"https://{self.file_host}/token"
        token = {"realm": realm, "service": "registry", "issuer": "company", "rootcertbundle": str(self._signer[0])}
        self.registry = self.start_registry("registry", auth={"token": token})
        (folder / "htpasswd").write_text(f"robot:{_BCRYPT}\n")
        self.cache = self.start_registry(
            "cache",
            auth={"htpasswd": {"realm": "cache", "path": str(folder / "htpasswd")}},
            proxy={"remoteurl": f"https://{self.registry}", "username": "robot", "password": PASSWORD},
        )

        port = _free_port()
        (folder / "allowed").write_text("^localhost$\n")
        (folder / "proxy.conf").write_text(
            f'Listen 127.0.0.1\nPort {port}\nBasicAuth robot {PASSWORD}\nFilter "{folder}/allowed"\n'
            f'FilterDefaultDeny Yes\nLogLevel Connect\nLogFile "{folder}/proxy.log"\n'
        )
        stack.enter_context(self._running(port, "tinyproxy", "-d", "-c", folder / "proxy.conf"))
        self.proxy = f"http://robot:{PASSWORD}@127.0.0.1:{port}"

    def start_registry(self, name: str, **settings: Any) -> str:
        port = _free_port()
        http = {"addr": f"127.0.0.1:{port}", "tls": {"certificate": str(self.tls[0]), "key": str(self.tls[1])}}
        storage = {"filesystem": {"rootdirectory": str(self.folder / name)}}
        file = self.folder / f"{name}.yaml"
        file.write_text(json.dumps({"version": "0.1", "http": http, "storage": storage, **settings}))
        self._stack.enter_context(self._running(port, "docker-registry", "serve", file))
        return f"localhost:{port}"

    @contextmanager
    def _running(self, port: int, *command: str | Path) -> Iterator[None]:
        environment = {"PATH": os.environ["PATH"], "SSL_CERT_FILE": str(self.ca)}
        log = self.folder / f"{port}.log"
        with (
            log.open("w") as output,
            subprocess.Popen(command, env=environment, stdout=output, stderr=output) as server,
        ):
            try:
                while not _is_open(port):
                    assert server.poll() is None, log.read_text()
                    time.sleep(0.05)
                yield
            finally:
                server.kill()

    def _issue_token(self, request: Request) -> None:
        """Sign a token for the requested scopes: https://distribution.github.io/distribution/spec/auth/jwt/."""
        scopes = [scope.split(":") for scope in parse_qs(urlsplit(request.path).query).get("scope", [])]
        access = [{"type": kind, "name": name, "actions": actions.split(",")} for kind, name, actions in scopes]
        claims = {"iss": "company", "aud": "registry", "exp": int(time.time()) + 600, "access": access}
        if self.expired_tokens:
            self.expired_tokens -= 1
            claims["exp"] = 1
        der = x509.load_pem_x509_certificate(self._signer[0].read_bytes()).public_bytes(serialization.Encoding.DER)
        header = {"alg": "ES256", "x5c": [base64.b64encode(der).decode()]}
        signed = ".".join(_encode(json.dumps(part).encode()) for part in (header, claims))
        key: Any = serialization.load_pem_private_key(self._signer[1].read_bytes(), None)
        numbers = utils.decode_dss_signature(key.sign(signed.encode(), ec.ECDSA(hashes.SHA256())))
        signature = _encode(b"".join(number.to_bytes(32) for number in numbers))
        body(json.dumps({"token": f"{signed}.{signature}"}).encode())(request)


def with_login(answer: Answer) -> Answer:
    """Return an answer that needs the company's login."""
    refusal = status(401, WWW_Authenticate='Basic realm="company"')
    return lambda request: (answer if request.headers["Authorization"] == BASIC else refusal)(request)


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def _is_open(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0
