"""Find the build host's login for a server: in `downloads.hosts`, in .netrc, or from Docker, Podman or Helm.

Formats: https://docs.docker.com/reference/cli/docker/login/ and https://everything.curl.dev/usingcurl/netrc.html.
Podman and Helm use Docker's format: containers-auth.json(5).
Error messages quote neither these files nor the output of a credential helper, because both contain passwords.
"""

import base64
import json
import netrc
import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from nodebake.builder.credentials.registry_login import credentials
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.util.errors import BakeError, Location
from nodebake.protocol.images.image_names import DOCKER_HUB, server_of

TOKEN_USER = "<token>"  # noqa: S105 - Docker's user name for a password that is an OAuth 2 refresh token
_ADD_LOGIN = (
    "add username and passwordFile for this host to downloads.hosts. "
    "~/.netrc works too, and for a registry `docker login`, `podman login` or `helm registry login`"
)
_HELPER_TIMEOUT = 120  # seconds; a helper may ask for a passphrase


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


def find_login(url: str, build_host: BuildHost, *, is_registry: bool = False, after: str = "") -> Login | None:
    """Return the login for the server of a URL. Return None if there is none, or if the URL has no TLS.

    Args:
        after: The URL that has redirected to this one, if any.

    Raises:
        BakeError: A file with logins is unusable, or a credential helper fails.
    """
    parts = urlsplit(url)
    if parts.scheme != "https":
        return None
    if (settings := build_host.settings_for(url)) and (pair := credentials(settings, settings.where)):
        return Login(*pair, str(settings.where))
    # .netrc knows no ports, so its entry for this name would be the password of the server that has redirected.
    machine = "" if parts.hostname == urlsplit(after).hostname else str(parts.hostname)
    return next(filter(None, _registry_logins(url, machine)), None) if is_registry else _from_netrc(machine)


def login_remedy(url: str, login: Login | None) -> str:
    """Return the remedy for a server that has denied access with this login, or without one."""
    parts = urlsplit(url)
    if login:
        return (
            f"check the login for {parts.netloc} from {login.source}, and its permissions. "
            "If the download is public, you can remove the login instead"
        )
    if parts.scheme != "https":
        return f"if {parts.netloc} needs a login, use https://: Nodebake sends no password without TLS"
    return f"if {parts.netloc} needs a login, {_ADD_LOGIN}"


def rate_limit_remedy(url: str, login: Login | None) -> str:
    """Return the remedy for a server that has answered 429, and for which the build host has this login or none."""
    host = urlsplit(url).netloc
    remedy = f"{host} limits the rate of downloads. Run doit again later, or use a mirror: completed downloads are kept"
    if login:
        return f"{remedy}. Or replace the login from {login.source} with one that has a higher limit"
    return f"{remedy}. The limit is usually higher with a login: {_ADD_LOGIN}"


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


def _registry_logins(url: str, netrc_machine: str) -> Iterator[Login | None]:
    """Yield each file's login in the order of precedence. A file is read only when its turn comes."""
    yield _from_file(url, f"{os.getenv('DOCKER_CONFIG') or '~/.docker'}/config.json", "DOCKER_CONFIG")
    yield _from_netrc(netrc_machine)
    config = os.getenv("XDG_CONFIG_HOME") or "~/.config"
    runtime = os.getenv("XDG_RUNTIME_DIR")
    session = f"{runtime}/containers" if runtime else f"/run/containers/{os.getuid()}"
    for folder in (session, f"{config}/containers"):
        yield _from_file(url, os.getenv("REGISTRY_AUTH_FILE") or f"{folder}/auth.json", "REGISTRY_AUTH_FILE")
    helm = os.getenv("HELM_CONFIG_HOME") or f"{config}/helm"
    yield _from_file(url, os.getenv("HELM_REGISTRY_CONFIG") or f"{helm}/registry/config.json", "HELM_REGISTRY_CONFIG")


def _from_file(url: str, path: str, variable: str) -> Login | None:
    """Read a file in Docker's format. `variable` is the environment variable that selects another file."""
    file = Path(os.path.expanduser(path))  # noqa: PTH111 - never raises
    if not os.access(file, os.R_OK):
        return None
    bypass = f"To build without this file, set {variable}=/dev/null"
    host = urlsplit(url).netloc
    names = [host, f"https://{host}", f"https://{host}/"]
    if host == server_of(DOCKER_HUB):
        host = DOCKER_HUB
        names = ["https://index.docker.io/v1/", DOCKER_HUB, *names]
    repository = urlsplit(url).path.partition("/v2/")[2].split("/")[:-2]
    namespaces = ["/".join([host, *repository[:length]]) for length in range(len(repository), 0, -1)]  # Podman's keys
    try:
        config = json.loads(file.read_bytes().strip() or "{}")
        helpers = config.get("credHelpers") or {}
        auths = config.get("auths") or {}
        name = next((name for name in namespaces + names if name in helpers or name in auths), names[0])
        if helper := helpers.get(name, config.get("credsStore")):
            return _from_helper(f"docker-credential-{helper}", name, file, bypass)
        entry = auths.get(name, {})
        if token := entry.get("identitytoken"):
            return Login(TOKEN_USER, token, str(file))
        plain = f"{entry.get('username', '')}:{entry.get('password', '')}"
        user, _, password = (base64.b64decode(entry.get("auth", "")).decode() or plain).partition(":")
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise BakeError(
            "cannot read the logins in this file: it is malformed",
            where=Location(file, getattr(error, "lineno", None)),
            remedy=f"correct the file. {bypass}",
        ) from None
    return Login(user, password, str(file)) if password else None


def _from_helper(program: str, name: str, file: Path, bypass: str) -> Login | None:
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
            remedy=f"make this command work: echo {name} | {program} get. {bypass}",
        ) from None
