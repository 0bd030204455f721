"""Run Helm 4 against this machine's API server.

Helm stores each revision of a release in a Secret with the labels owner, name, version and status (Helm v4.3,
pkg/storage/driver/secrets.go). This module reads only these labels.
"""

from __future__ import annotations

import json
import logging
import re
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from nodebake.protocol.errors import AgentError
from nodebake.protocol.helm_records import REVISION_LABEL

from ...host.log import printable
from ...kube.client import Api, ApiError
from ...kube.client_certificates import Authority, issue
from . import kept_data, leftovers
from .records import HelmError, ReleaseRecords
from .releases import HelmRelease
from .stored_release import Operation, StoredRelease

log = logging.getLogger(__name__)

USER = "nodebake:helm"  # unlike nodebake:apply, this user cannot write Nodebake's own ConfigMaps
HEARTBEAT_S = 5.0
_LONGEST_RUN = timedelta(minutes=30)  # Helm itself waits five minutes for each hook
_SCALAR = re.compile(r"""(?:^|: |- )\s*["']?([^\s"']{6,}?)["']?,?\s*(?:$|[,}#])""", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Helm:
    """The program, and its access to the cluster.

    Attributes:
        program: Path of helm.
        server: URL of the API server.
        authority: The CA, which signs a certificate for each run.
        runtime: Folder in memory, for the certificate and the values.
        api: A client that may read and change all objects.
        heartbeat: Called every HEARTBEAT_S while Helm runs. If the function raises an exception, Helm is killed.
    """

    program: Path
    server: str
    authority: Authority
    runtime: Path
    api: Api
    heartbeat: Callable[[], None]

    def install(self, release: HelmRelease) -> None:
        """Install or upgrade a release. Helm waits for the chart's hooks, but not for its pods.

        Raises:
            HelmError: Helm has failed, or the release's records cannot be trusted.
        """
        namespace, name = release.title.split("/")
        records = ReleaseRecords(self.api, namespace, name)
        records.protect()
        revision = self._discard_unfinished(records) + 1
        before = StoredRelease(self.api, release.title)
        command = ["install"]  # unlike an upgrade, it refuses a record that has appeared since the check
        if revision > 1:
            self._keep_data(before, "upgrade")
            command = ["upgrade", "--install", "--reset-values"]  # otherwise empty values mean the last revision's
        arguments = [
            *command,
            name,
            str(release.archive),
            f"--namespace={namespace}",
            "--create-namespace",
            "--values=values.yaml",
            "--server-side=true",
            "--force-conflicts",
            f"--labels={REVISION_LABEL}={revision}",
        ]
        try:
            self._run(arguments, release.values)
        finally:
            self._prepare_rollback(release.title)
        leftovers.collect(self.api, release.title, before)

    def uninstall(self, title: str) -> None:
        """Uninstall the release NAMESPACE/NAME, if it has a trusted record. Its data stays.

        Raises:
            HelmError: Helm has failed, or only some of the release's records can be trusted.
        """
        namespace, name = title.split("/")
        records = ReleaseRecords(self.api, namespace, name)
        if records.trusted():
            records.protect()
            before = StoredRelease(self.api, title)
            self._keep_data(before, "delete")
            self._run(["uninstall", name, f"--namespace={namespace}", "--ignore-not-found"], "")
            leftovers.collect(self.api, title, before)
        elif records.has_untrusted():
            log.warning("keeping the Helm release %s, because Nodebake did not install it", title)
        records.unprotect()

    def _prepare_rollback(self, title: str) -> None:
        """Protect the data that Helm has just created, because an administrator may run `helm rollback` next."""
        try:
            kept_data.protect(self.api, StoredRelease(self.api, title), "rollback")
        except (AgentError, OSError) as error:
            log.warning("cannot protect the data of the Helm release %s from `helm rollback`: %s", title, error)

    def _keep_data(self, release: StoredRelease, operation: Operation) -> None:
        try:
            kept_data.protect(self.api, release, operation)
        except ApiError as error:
            raise HelmError(f"cannot protect the objects that hold data: {error}") from error

    def _discard_unfinished(self, records: ReleaseRecords) -> int:
        """Delete the Secrets of Nodebake's revisions that block the next run. Return the last remaining revision, or 0.

        Helm refuses a release whose last revision is pending, even if the Helm of that revision was killed long ago.
        After a failed installation, Helm would run the hooks of an upgrade, and never those of an installation.
        The objects of a discarded revision stay, and Helm adopts them by their annotations.
        """
        revisions = records.trusted()
        while revisions:
            labels = revisions[-1]["labels"]
            if labels["status"] == "uninstalling":  # Helm would only say that the release is not deployed
                command = f"helm -n {records.namespace} rollback {records.name} {labels['version']}"
                raise HelmError("an earlier attempt to uninstall it has not finished", f"Restore it first: {command}")
            is_unfinished = labels["status"].startswith("pending-") or (labels["status"], len(revisions)) == (
                "failed",
                1,
            )
            if not is_unfinished or labels.get(REVISION_LABEL) != labels["version"]:
                return int(labels["version"])
            secret = revisions.pop()["name"]
            log.info("discarding the %s revision %s/%s", labels["status"], records.namespace, secret)
            self.api.call("DELETE", f"{records.path}/{secret}")
        return 0

    def _run(self, arguments: list[str], values: str) -> None:
        with tempfile.TemporaryDirectory(dir=self.runtime) as name:
            folder = Path(name)
            (folder / "values.yaml").write_text(values, encoding="utf-8")
            environment = {"HOME": name, "TMPDIR": name, "KUBECONFIG": str(self._write_kubeconfig(folder))}
            with (folder / "errors").open("wb") as errors:
                process = subprocess.Popen(
                    [self.program, *arguments],
                    cwd=folder,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,  # a chart's notes may contain passwords
                    stderr=errors,
                )
            if exit_code := self._wait(process):
                output = (folder / "errors").read_text(encoding="utf-8", errors="replace")
                raise HelmError(_reason(output, values) or f"Helm exited with code {exit_code}")

    def _wait(self, process: subprocess.Popen[bytes]) -> int:
        deadline = time.monotonic() + _LONGEST_RUN.total_seconds()
        try:
            while time.monotonic() < deadline:
                try:
                    return process.wait(HEARTBEAT_S)
                except subprocess.TimeoutExpired:
                    self.heartbeat()
            raise HelmError(f"Helm did not finish within {_LONGEST_RUN.seconds // 60} minutes")
        finally:
            process.kill()
            process.wait()

    def _write_kubeconfig(self, folder: Path) -> Path:
        now = datetime.now(UTC)
        certificate = folder / "client.pem"
        start = now - timedelta(seconds=30)
        certificate.write_bytes(issue(self.authority, USER, "system:masters", start, now + _LONGEST_RUN))
        cluster = {"server": self.server, "certificate-authority": str(self.authority.certificate)}
        user = {"client-certificate": str(certificate), "client-key": str(certificate)}
        document = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "local", "cluster": cluster}],
            "users": [{"name": "local", "user": user}],
            "contexts": [{"name": "local", "context": {"cluster": "local", "user": "local"}}],
            "current-context": "local",
        }
        kubeconfig = folder / "kubeconfig"
        kubeconfig.touch(mode=0o600)
        kubeconfig.write_text(json.dumps(document), encoding="utf-8")
        return kubeconfig


def _reason(output: str, values: str) -> str:
    """Return Helm's error in one line, without the values that it quotes. The API server may quote a whole pod."""
    error = re.search(r"^Error: (.*)", output, re.MULTILINE | re.DOTALL)
    reason = " ".join(error[1].split()) if error else ""
    for scalar in sorted(set(_SCALAR.findall(values)), key=len, reverse=True):
        reason = reason.replace(scalar, "...")
    return printable(re.sub(r"(Invalid value: ).{80,}(: )", r"\1...\2", reason), 400)
