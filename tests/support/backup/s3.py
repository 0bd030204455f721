"""A real S3 server: SeaweedFS, with one bucket, and one key that can neither create nor delete buckets."""

import hashlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from nodebake.builder.lab.host import Argument, wait
from tests.conftest import ROOT
from tests.support.needs import unavailable
from tests.support.security.certificates import private_ca

USER = "uploader"
PASSWORD = "Secret/of+the%bucket#0123;456789"
_INSTALLATION = ROOT / "build/tests/seaweedfs"
_WEED = _INSTALLATION / "bin/weed"
_PORT = 8333


class Server:
    """A server with TLS. Its ports are fixed, so `enter` is a command that enters a network namespace."""

    def __init__(self, folder: Path, address: str, enter: Sequence[Argument]) -> None:
        if not _WEED.exists():
            unavailable(f"weed not found: micromamba create --prefix {_INSTALLATION} --channel conda-forge seaweedfs")
        folder.mkdir()
        self.url = f"https://{address}:{_PORT}/backups/site"
        self.ca, key = private_ca(folder, address)
        login = {"accessKey": USER, "secretKey": PASSWORD}
        actions = [f"{action}:backups" for action in ("List", "Read", "Write")]
        users = folder / "users.json"
        owner = {"name": "owner", "credentials": [{"accessKey": "owner", "secretKey": "owner"}], "actions": ["Admin"]}
        users.write_text(
            json.dumps({"identities": [{"name": USER, "credentials": [login], "actions": actions}, owner]})
        )
        options = [f"-dir={folder}", f"-ip={address}", "-master.volumeSizeLimitMB=64", "-volume.max=32", "-s3"]
        options += [f"-s3.config={users}", f"-s3.cert.file={self.ca}", f"-s3.key.file={key}"]
        self._enter = enter
        self._address = address
        with (folder / "log").open("wb") as log:
            command = [*enter, _WEED, "server", *options]
            self._process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        try:
            wait(lambda: self._run("ss", "-Hltn", f"sport = {_PORT}"), 180, "SeaweedFS listens")
            self._shell("s3.bucket.create -name backups")
        except BaseException:
            self.close()
            raise

    def set_reachable(self, is_reachable: bool) -> None:
        """Begin or end an outage."""
        chain = f"chain input {{ type filter hook input priority 0; tcp dport {_PORT} reject with tcp reset; }}"
        self._run("nft", "-f-", stdin="delete table ip outage" if is_reachable else f"table ip outage {{ {chain}; }}")

    def set_full(self, is_full: bool) -> None:
        """Refuse writes to the bucket, as SeaweedFS does when a bucket exceeds its quota, or allow them again."""
        change = "-readOnly" if is_full else "-delete"
        self._shell(f"fs.configure -locationPrefix=/buckets/backups/ {change} -apply")

    def lock_objects(self) -> None:
        """Enable versioning and object lock for good. Nobody can then delete a new version for a day."""
        self._shell("s3.bucket.lock -name backups -enable")
        rule = "<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
        content = f"<ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}"
        self._as_owner("PUT", "object-lock", f"<ObjectLockConfiguration>{content}</ObjectLockConfiguration>")

    def versions(self) -> set[str]:
        """Return the names of the objects that have a version, including the deleted ones."""
        return set(re.findall(r"<Version>.*?<Key>(.*?)</Key>", self._as_owner("GET", "versions")))

    def close(self) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def _as_owner(self, method: str, subresource: str, body: str = "") -> str:
        options = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "owner:owner", "--cacert", self.ca]
        options += ["--header", f"x-amz-content-sha256: {hashlib.sha256(body.encode()).hexdigest()}"]
        url = f"https://{self._address}:{_PORT}/backups?{subresource}="
        return self._run("curl", "-qfsS", "--noproxy", "*", *options, "--request", method, "--data", body, url)

    def _shell(self, command: str) -> None:
        self._run(_WEED, "shell", f"-master={self._address}:9333", stdin=f"{command}\n")

    def _run(self, *command: Argument, stdin: str = "") -> str:
        return subprocess.check_output([*self._enter, *command], input=stdin, text=True, timeout=120)
