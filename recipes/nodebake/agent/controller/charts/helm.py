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
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes import kubeyaml
from nodebake.protocol.kubernetes.helm_records import SKIP_SCHEMA, install_command
from nodebake.protocol.types import Json

from ...host.log import printable, short_reason
from ...kube.client import Api, ApiError, get_object
from ...kube.client_certificates import Authority, issue
from .. import inventory_configmap
from ..objects import definitions
from . import kept_data, leftovers
from .managed_releases import Outcome
from .records import HelmError, ReleaseRecords, is_adopted, is_manual
from .release_rollback import ReleaseRollback
from .releases import HelmRelease
from .stored_release import Operation, StoredRelease, named_objects

log = logging.getLogger(__name__)

USER = "nodebake:helm"  # unlike nodebake:apply, this user cannot write Nodebake's own ConfigMaps
HEARTBEAT_S = 2.0
_STOP_S = 5.0
_LONGEST_RUN = timedelta(hours=24)  # the heartbeat ends Helm earlier, when the rollout pauses
_NO_TIMEOUT = "--timeout=48h"  # after its own timeout, Helm deletes a running hook that has the policy hook-failed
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
        heartbeat: Called before Helm starts, and then every HEARTBEAT_S. An exception from the function ends Helm.
        approved: Rollout.consent of the running rollout.
    """

    program: Path
    server: str
    authority: Authority
    runtime: Path
    api: Api
    heartbeat: Callable[[], None]
    approved: Mapping[str, str] = field(default_factory=dict)

    def install(self, release: HelmRelease) -> None:
        """Install or upgrade a release. Helm waits for the chart's hooks, but not for its pods.

        Raises:
            HelmError: Helm has failed, data or its key would be lost, or the release's records cannot be trusted.
        """
        records = ReleaseRecords(self.api, *release.title.split("/"))
        records.protect()
        with self._following_up(release.title) as before:
            revision = self._discard_unfinished(records) + 1
            try:
                self._check(release, before, is_upgrade=revision > 1)
                if revision > 1:
                    self._keep_data(StoredRelease(self.api, release.title), "upgrade")
                namespace = get_object(self.api, f"/api/v1/namespaces/{records.namespace}")
                self._run(install_command(revision, has_namespace=bool(namespace)), release)
            except HelmError:
                self._revoke(release, before)
                raise
            finally:
                self._prepare_rollback(release.title)

    def roll_back(self, title: str, undo: Json, *, runs_hooks: bool = True) -> Outcome | None:
        """Return the release NAMESPACE/NAME to its undo record, and return ReleaseRollback.outcome.

        Only the chart's rollback hooks run. Existing definitions, claims and volumes keep their newer form.

        Args:
            runs_hooks: False if the data has returned. A hook would wait for a held claim, or migrate that data again.

        Raises:
            HelmError: Helm has failed, an object cannot be restored, or the release's records cannot be trusted.
        """
        try:
            rollback = ReleaseRollback(self.api, title, undo)
            records = rollback.records
            with self._following_up(title), rollback.prepared(self.approved) as revision:
                self._keep_data(StoredRelease(self.api, title), "rollback")
                options = ["--server-side=true", "--force-conflicts", "--history-max=0"]
                options += [] if runs_hooks else ["--no-hooks"]
                self._run(["rollback", records.name, str(revision), f"--namespace={records.namespace}", *options])
        except HelmError:
            raise
        except AgentError as error:
            raise HelmError(short_reason(error)) from error
        if rollback.outcome is None:
            records.unprotect()
        return rollback.outcome

    def render(self, release: HelmRelease, *, is_upgrade: bool) -> list[Json]:
        """Return the objects and hooks that a release would have in this cluster, and change nothing.

        Raises:
            HelmError: Helm has failed.
        """
        options = ["--dry-run=server", "--take-ownership", "--disable-openapi-validation", f"--is-upgrade={is_upgrade}"]
        try:
            return list(
                named_objects(
                    self._run(["template", "--skip-crds", *options], release), release.title.partition("/")[0]
                )
            )
        except (kubeyaml.Malformed, LookupError, TypeError, AttributeError):
            raise HelmError("cannot parse the rendered chart") from None  # the parser may quote a secret value

    def uninstall(self, title: str) -> None:
        """Uninstall the release NAMESPACE/NAME, if Nodebake has made a revision. Its data stays.

        Raises:
            HelmError: Helm has failed, or only some of the release's records can be trusted.
        """
        namespace, name = title.split("/")
        records = ReleaseRecords(self.api, namespace, name)
        if not all(map(is_adopted, records.trusted())):
            records.protect()
            with self._following_up(title) as before:
                self._keep_data(before, "delete")
                self._run(["uninstall", name, f"--namespace={namespace}", "--ignore-not-found"])
        elif records.has_untrusted():
            log.warning("keeping the Helm release %s, because Nodebake did not install it", title)
        records.unprotect()

    @contextmanager
    def _following_up(self, title: str) -> Iterator[StoredRelease]:
        """Yield the release before a run, and record its leftovers however the run ends."""
        before = StoredRelease(self.api, title)
        # The run deletes records, and this machine may fail before the run ends.
        leftovers.record(self.api, before, before.untracked(), before.settled)
        try:
            yield before
        finally:
            leftovers.collect(self.api, before)

    def _check(self, release: HelmRelease, before: StoredRelease, *, is_upgrade: bool) -> None:
        """Wait for the definitions in crds/, and guard those in the templates, and the keys of existing data.

        Without its crds/, a chart that asks for .Capabilities would silently leave out its custom resources.
        """
        try:
            record = inventory_configmap.get(self.api)
            for name in release.definitions:
                if record and f"{definitions.TITLE}{name}" in record.refused:
                    raise AgentError(f"its definition {name} is not applied yet")
            definitions.wait_until_established(self.api, release.definitions)
            rendered = self.render(release, is_upgrade=is_upgrade)
            kept_data.check_keys(self.api, before, rendered)
            for item in filter(definitions.is_definition, rendered):
                definitions.prepare(self.api, item, self.approved, self.heartbeat)
        except AgentError as error:
            raise HelmError(str(error)) from error

    def _revoke(self, release: HelmRelease, before: StoredRelease) -> None:
        try:
            if before.permissions:
                leftovers.revoke(self.api, before, self.render(release, is_upgrade=bool(before.deployed)))
        except HelmError as error:
            log.warning("cannot revoke the permissions that the Helm release %s has dropped: %s", release.title, error)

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
            is_pending = labels["status"].startswith("pending-")
            if labels["status"] == "uninstalling":  # Helm would only say that the release is not deployed
                command = f"helm -n {records.namespace} rollback {records.name} {labels['version']}"
                raise HelmError("an earlier attempt to uninstall it has not finished", f"Restore it first: {command}")
            is_failed_installation = labels["status"] == "failed" and len(revisions) == 1
            if is_manual(revisions[-1]) or not (is_pending or is_failed_installation):
                return int(labels["version"])
            secret = revisions.pop()["name"]
            log.info("discarding the %s revision %s/%s", labels["status"], records.namespace, secret)
            self.api.call("DELETE", f"{records.path}/{secret}")
        return 0

    def _run(self, arguments: list[str], release: HelmRelease | None = None) -> str:
        """Run Helm with a release's chart and values. Return the secret output."""
        self.heartbeat()
        with tempfile.TemporaryDirectory(dir=self.runtime) as home:
            folder = Path(home)
            if release:
                namespace, name = release.title.split("/")
                (folder / "values.yaml").write_text(release.values, encoding="utf-8")
                arguments = [*arguments, name, str(release.archive), f"--namespace={namespace}", "--values=values.yaml"]
                arguments.append(SKIP_SCHEMA)
            environment = dict.fromkeys(("HOME", "TMPDIR"), home)
            environment["KUBECONFIG"] = str(self._write_kubeconfig(folder))
            with (folder / "errors").open("wb") as errors, (folder / "output").open("wb") as output:
                process = subprocess.Popen(
                    [self.program, *arguments, _NO_TIMEOUT],
                    cwd=folder,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=errors,
                )
            if exit_code := self._wait(process):
                messages = (folder / "errors").read_text(encoding="utf-8", errors="replace")
                reason = _reason(messages, release.values if release else "")
                raise HelmError(reason or f"Helm exited with code {exit_code}")
            return (folder / "output").read_text(encoding="utf-8", errors="replace")

    def _wait(self, process: subprocess.Popen[bytes]) -> int:
        deadline = time.monotonic() + _LONGEST_RUN.total_seconds()
        try:
            while time.monotonic() < deadline:
                try:
                    return process.wait(HEARTBEAT_S)
                except subprocess.TimeoutExpired:
                    self.heartbeat()
            raise HelmError(f"Helm did not finish within {_LONGEST_RUN // timedelta(hours=1)} hours")
        finally:
            process.terminate()  # Helm marks its revision as failed. A pending revision would block an administrator
            with suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_S)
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


def without_values(text: str, values: str) -> str:
    """Return a text without the longer scalars of a release's values, which may be secret."""
    for scalar in sorted(set(_SCALAR.findall(values)), key=len, reverse=True):
        text = text.replace(scalar, "...")
    return text


def _reason(output: str, values: str) -> str:
    """Return Helm's error in one line, without the values that it quotes. The API server may quote a whole pod."""
    error = re.search(r"^Error: (.*)", output, re.MULTILINE | re.DOTALL)
    reason = without_values(" ".join(error[1].split()), values) if error else ""
    return printable(re.sub(r"(Invalid value: ).{80,}(: )", r"\1...\2", reason), 400)
