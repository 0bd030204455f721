"""Publish and sign charts and images with the real Helm, skopeo and cosign, in Debian's docker-registry."""

import os
import re
import shutil
import subprocess
import textwrap
from contextlib import ExitStack
from pathlib import Path

from tests.support import upstream
from tests.support.applications import charts
from tests.support.dependencies.company import Company
from tests.support.manual import runbook
from tests.support.needs import require, unavailable

_HOW_TO = runbook.section("serve-charts-to-flux-and-verify-signatures")
ENTRIES, COPY_CA, SOURCE, OTHER_CLIENTS = map(textwrap.dedent, re.findall(r"(?s)```\w+\n(.*?) *```", _HOW_TO))
OFFLINE = "--use-signing-config=false --tlog-upload=false --yes"


class Publisher:
    """A registry that stands for registry.example, and a folder with cosign.key and cosign.pub.

    Attributes:
        registry: Its real host and port.
        downloads: The line of a cluster file that leads the build there.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        require("skopeo")
        upstream.helm()
        if not shutil.which("cosign"):
            unavailable("cosign not found: install it, for example from conda-forge")
        self.folder = folder
        self.company = Company(folder, stack)
        self.registry = self.company.start_registry("open")
        hosts = f"{{host: registry.example, mirror: 'https://{self.registry}'}}"
        self.downloads = f"downloads: {{hosts: [{hosts}, {{host: '{self.registry}', ca: {self.company.ca}}}]}}"
        self.run("cosign generate-key-pair")

    def run(self, script: str, **variables: str) -> str:
        """Run a shell script in the folder, and return its output."""
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.folder), "SSL_CERT_FILE": str(self.company.ca)}
        environment |= {"COSIGN_PASSWORD": "", "TUF_MIRROR": "http://127.0.0.1:1", **variables}
        result = subprocess.run(["sh", "-ec", script], cwd=self.folder, env=environment, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def push_chart(self, version: str) -> None:
        """Push charts/app, and keep it as VERSION.tgz."""
        charts.package(self.folder / f"{version}.tgz", version=version)
        self.run(f"helm push {version}.tgz oci://{self.registry}/charts")

    def push_image(self, source: str, name: str) -> None:
        self.run(f"skopeo --insecure-policy copy --all {source} docker://{self.registry}/{name}")

    def sign(self, name: str, *, bundle: bool, key: str = "cosign") -> None:
        self.run(f"cosign sign {OFFLINE} --new-bundle-format={bundle} --key {key}.key {self.registry}/{name}")
