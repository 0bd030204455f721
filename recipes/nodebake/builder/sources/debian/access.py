"""Give apt the build host's proxy, CAs and logins: apt-transport-https(1) and apt_auth.conf(5)."""

import os
import tempfile
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import urlsplit

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import mirrors
from nodebake.builder.sources.http.http_client import tls_context
from nodebake.builder.sources.http.logins import find_login
from nodebake.builder.util import certificate_files
from nodebake.builder.util.errors import BakeError


def settings(uris: Iterable[str], build_host: BuildHost) -> str:
    """Return the lines of apt.conf with which apt reaches these archives. They contain no password.

    Raises:
        BakeError: The CA or the login for one of the archives is unusable.
    """
    logins = ""
    hosts = sorted({urlsplit(uri).netloc for uri in uris if uri.startswith("https://")})
    for host in hosts:
        tls_context(f"https://{host}", build_host)  # apt would not say which file is wrong
        if login := find_login(f"https://{host}", build_host):
            if len(f"{login.user} {login.password}".split()) != 2:
                problem = f"cannot log in to {host}: apt does not allow spaces in the user name or password"
                raise BakeError(problem, where=login.source, remedy="use a password or token without spaces")
            logins += f"machine https://{host}/ login {login.user} password {login.password}\n"
    lines = [f'Dir::Etc::netrc "{_auth_file(logins)}";\n']
    # apt ignores the port here, and takes the last line for a name. So the archives' own entries come last.
    for entry in sorted(build_host.hosts, key=lambda entry: entry.host in hosts):
        if entry.ca:
            lines.append(f'Acquire::https::{entry.host.partition(":")[0]}::CaInfo "{_ca_file(entry.ca)}";\n')
    return "".join(lines)


def environment() -> dict[str, str]:
    """Return the environment, with the proxy variables in lower case too: apt reads only those."""
    names = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
    return {name.lower(): os.environ[name] for name in names if name in os.environ} | dict(os.environ)


def _ca_file(file: Path) -> Path:
    """Return the path of a file with the same certificates as PEM, which is the only format that apt reads."""
    try:
        return _unnamed_file(certificate_files.as_pem(certificate_files.certificates(file, for_go=False)))
    except BakeError:  # the file of a host that apt does not contact may be missing
        return file


def _auth_file(logins: str) -> Path:
    """Return the path of a file with these logins and apt's own."""
    system = mirrors.SETTINGS / "auth.conf"
    if not logins:
        return system
    return _unnamed_file(logins.encode() + (system.read_bytes() if os.access(system, os.R_OK) else b""))


def _unnamed_file(data: bytes) -> Path:
    """Return the path of a new file, which has no name in any directory, and ends with this process."""
    descriptor, name = tempfile.mkstemp()
    Path(name).unlink()
    os.write(descriptor, data)
    return Path("/proc/self/fd").resolve() / str(descriptor)
