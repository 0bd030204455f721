"""Act as a company's CA with OpenSSL, using the commands of the how-to."""

import re
import subprocess
from pathlib import Path
from textwrap import dedent

from tests.support.manual import runbook

_GUIDE = runbook.section("use-your-companys-root")
ROOT_ONLY, SIGN, WITH_ANSWERS, CHECK = map(dedent, re.findall(r"(?s)```\w+\n(.*?) *```", _GUIDE))
NEW = "openssl req -x509 -config /dev/null -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 3000"
_NEW_CA = f"{NEW} -addext basicConstraints=critical,CA:true -addext keyUsage=critical,keyCertSign"
ISSUER = f"{_NEW_CA} -subj /CN=Issuer -keyout issuer.key -out issuer.crt -CA company-root.crt -CAkey root.key"


def shell(folder: Path, script: str, *, check: bool = True) -> str:
    """Run a script, and return its output and errors."""
    result = subprocess.run(["sh", "-ec", script], cwd=folder, capture_output=True, text=True, errors="replace")
    assert not (check and result.returncode), result.stderr
    return result.stdout + result.stderr


def create_company(folder: Path) -> None:
    """Write company-root.crt, issuer.crt and their keys."""
    shell(folder, f"{_NEW_CA} -subj /CN=Root -keyout root.key -out company-root.crt")
    shell(folder, ISSUER)
