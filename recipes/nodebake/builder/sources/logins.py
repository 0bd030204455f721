"""Find the build host's login for a server: in `downloads.hosts`, in Docker's config.json, or in .netrc.

Formats: https://docs.docker.com/reference/cli/docker/login/ and https://everything.curl.dev/usingcurl/netrc.html.
Error messages quote neither these files nor the output of a credential helper, because both contain passwords.
"""

from __future__ import annotations

import base64
import json
import netrc
import os
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.errors import BakeError, Location
from nodebake.protocol.image_names import DOCKER_HUB, server_of

TOKEN_USER = "<token>"  # noqa: S105 - Docker's user name for a password that is an OAuth 2 refresh token
_HELPER_TIMEOUT = 120  # seconds; a helper may ask for a passphrase
_WITHOUT_DOCKER = "To build without Docker's logins, set DOCKER_CONFIG to an empty directory"


@dataclass(frozen=True, slots=True)
class Login:
    """A user and a password, and the name of the file or program that has them."""

    user: str
    password: str = field(repr=False)
    source: str

    @property
    def header(self) -> str:
        """The value of the Authorization header (RFC 7617)."""
        return "Basic " + base64.b64encode(f"{self.user}:{self.password}".encode()).decode()


def find_login(url: str, build_host: BuildHost, *, is_registry: bool = False) -> Login | None:
    """Return the login for the server of a URL. Return None if there is none, or if the URL has no TLS.

    Raises:
        BakeError: A file with logins is unusable, or a credential helper fails.
    """
    parts = urlsplit(url)
    if parts.scheme != "https":
        return None
    if (settings := build_host.settings_for(url)) and (pair := credentials(settings, settings.where)):
        return Login(*pair, str(settings.where))
    login = _from_docker(parts.netloc) if is_registry else None
    return login or _from_netrc(str(parts.hostname))


def login_remedy(url: str, login: Login | None) -> str:
    """Return the remedy for a server that has denied access with this login, or without one."""
    parts = urlsplit(url)
    if login:
        return f"check the login for {parts.netloc} from {login.source}, and its permissions"
    if parts.scheme != "https":
        return f"if {parts.netloc} needs a login, use https://: Nodebake sends no password without TLS"
    return (
        f"if {parts.netloc} needs a login, add username and passwordFile for this host to downloads.hosts. "
        "~/.netrc works too, and for a registry `docker login`"
    )


def _from_netrc(name: str) -> Login | None:
    """Ignore the entry `default`: any chart could name a server that collects its password."""
    file = os.path.expanduser(os.environ.get("NETRC") or "~/.netrc")  # noqa: PTH111 - never raises
    if not os.access(file, os.R_OK):
        return None
    try:
        entry = netrc.netrc(file).hosts.get(name)
    except (netrc.NetrcParseError, OSError, ValueError) as error:
        raise BakeError(
            "cannot read the logins in this file: it is malformed",
            where=Location(Path(file), getattr(error, "lineno", None)),
            remedy="write lines of the form: machine HOST login USER password PASSWORD",
        ) from None
    return Login(entry[0], entry[2], file) if entry and name != "default" else None


def _from_docker(host: str) -> Login | None:
    folder = os.path.expanduser(os.environ.get("DOCKER_CONFIG") or "~/.docker")  # noqa: PTH111 - never raises
    file = Path(folder, "config.json")
    if not os.access(file, os.R_OK):
        return None
    names = [host, f"https://{host}", f"https://{host}/"]
    if host == server_of(DOCKER_HUB):
        names = ["https://index.docker.io/v1/", DOCKER_HUB, *names]
    try:
        config = json.loads(file.read_bytes().strip() or "{}")
        helpers = config.get("credHelpers") or {}
        auths = config.get("auths") or {}
        name = next((name for name in names if name in helpers or name in auths), names[0])
        if helper := helpers.get(name, config.get("credsStore")):
            return _from_helper(f"docker-credential-{helper}", name, file)
        entry = auths.get(name, {})
        if token := entry.get("identitytoken"):
            return Login(TOKEN_USER, token, str(file))
        plain = f"{entry.get('username', '')}:{entry.get('password', '')}"
        user, _, password = (base64.b64decode(entry.get("auth", "")).decode() or plain).partition(":")
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise BakeError(
            "cannot read the logins in this file: it is malformed",
            where=Location(file, getattr(error, "lineno", None)),
            remedy=f"correct the file. {_WITHOUT_DOCKER}",
        ) from None
    return Login(user, password, str(file)) if password else None


def _from_helper(program: str, name: str, file: Path) -> Login | None:
    try:
        result = subprocess.run(
            [program, "get"], input=name, capture_output=True, text=True, timeout=_HELPER_TIMEOUT, check=False
        )
        if result.stdout.startswith("credentials not found"):
            return None
        answer = json.loads(result.stdout)
        return Login(answer["Username"], answer["Secret"], program) if answer["Secret"] else None
    except (OSError, subprocess.TimeoutExpired, ValueError, LookupError, TypeError) as error:
        reason = "is not installed" if isinstance(error, FileNotFoundError) else "failed"
        raise BakeError(
            f"cannot look up the login for {name}: {program} {reason}",
            where=file,
            remedy=f"make this command work: echo {name} | {program} get. {_WITHOUT_DOCKER}",
        ) from None
