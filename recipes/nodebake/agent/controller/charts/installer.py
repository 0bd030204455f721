"""Decide which release Helm works on next, and on which control plane.

A control plane acts only while the cluster has the generation of its artifact, and after that generation's objects were
applied. So a machine that rolls back never downgrades a release.

Helm has no lock, so the ledger has one. The holder rewrites the ledger while Helm runs, and kills Helm as soon as a
write fails. Another control plane takes over after it has seen no write for a minute. No clocks are compared.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from nodebake.protocol.consent import RELEASE
from nodebake.protocol.errors import AgentError

from ...host.files import write_atomic
from ...kube.backoff import KeyedBackoff, RetryLoop
from ...kube.client import Api, ApiError
from ...kube.client_certificates import Identity
from .. import object_record, stored_consent
from ..applier import ControllerConfig
from ..deployment import Deployment
from ..inventory import Inventory
from . import ledger, releases
from .helm import Helm
from .ledger import Ledger, Outcome
from .records import HelmError
from .releases import HelmRelease

log = logging.getLogger(__name__)

_TAKE_OVER_S = 60.0
_WRITE_TIMEOUT_S = 10.0  # a holder must notice a failed write long before another control plane takes over
_POLL_S = 2.0  # while something remains to be done
_RESYNC_S = 60.0
_OBJECTS_FIRST_S = 40.0


class ChartInstaller:
    """Makes the cluster's Helm releases follow this machine's artifact.

    Args:
        config: Addresses and files on this machine.
        program: Path of helm.
        api: A client with the controller's regular certificate.
        deployed: Returns the target's files if the cluster has applied its objects, otherwise None.
    """

    def __init__(
        self, config: ControllerConfig, program: Path, api: Api, deployed: Callable[[], Deployment | None]
    ) -> None:
        self._config = config
        self._program = program
        self._api = api
        self._deployed = deployed
        self._wake = threading.Event()
        self._ledger = Ledger()
        self._unchanged_since = time.monotonic()
        self._unconfirmed_at = time.monotonic()
        self._pauses = KeyedBackoff(initial=10, maximum=600)  # by generation and title

    def wake(self) -> None:
        """Check the releases now, because the cluster's inventory or this machine's artifact has changed."""
        self._wake.set()

    def run(self) -> NoReturn:
        retry = RetryLoop("install the cluster's Helm charts", maximum=60)
        while True:
            self._wake.clear()
            try:
                delay = self._reconcile()
                retry.succeeded()
            except Exception as error:
                delay = retry.failed(error)
            self._wake.wait(delay)

    def _reconcile(self) -> float:
        """Run Helm at most once. Return the seconds until the next check."""
        deployment = self._deployed()
        if deployment is None or not releases.has_helm(deployment.inventory.document):
            return _RESYNC_S
        inventory = deployment.inventory
        wanted = releases.read(deployment.folder, inventory.document)
        self._read_ledger()
        if self._ledger.generation > inventory.generation:
            return _RESYNC_S
        outcomes = self._ledger.releases
        changed = self._ledger.differing(releases.digests(inventory.document))
        removed = [title for title in reversed(list(outcomes)) if title not in wanted]
        self._report(inventory, changed, removed)
        if not changed and not removed:
            return _RESYNC_S
        if not self._program.exists():
            raise AgentError("this machine's payload has no Helm", "Update the machine with the newest build")
        if self._is_held_by_another():
            return _POLL_S
        for title in (*self._confirmed(removed), *changed):
            if not self._pauses.remaining(f"{inventory.generation} {title}"):
                self._operate(title, wanted.get(title), inventory.generation)
                return 0.0
        return _POLL_S

    def _confirmed(self, removed: Sequence[str]) -> list[str]:
        """Return the releases to uninstall now. Objects go first, because their finalizers may need a release."""
        allowed = stored_consent.allowed(self._api, {f"{RELEASE}{title}": "" for title in removed})
        if not allowed:
            self._unconfirmed_at = time.monotonic()
        elif time.monotonic() - self._unconfirmed_at < _OBJECTS_FIRST_S:
            record = object_record.get(self._api)
            if stored_consent.allowed(self._api, {name: record.entries[name].uid for name in record.removed}):
                return []
        return [name.removeprefix(RELEASE) for name in allowed]

    def _read_ledger(self) -> None:
        stored = ledger.get(self._api)
        if stored.version != self._ledger.version:
            self._unchanged_since = time.monotonic()
        self._ledger = stored

    def _is_held_by_another(self) -> bool:
        """Return whether Helm may be running elsewhere. On this machine, systemd ends Helm with the controller."""
        is_alive = time.monotonic() - self._unchanged_since < _TAKE_OVER_S
        return self._ledger.holder not in ("", self._config.node) and is_alive

    def _operate(self, title: str, release: HelmRelease | None, generation: int) -> None:
        """Take the lock, run Helm, and record the outcome. Uninstall the release if `release` is None."""
        config = self._config
        identity = Identity(config.authority, config.runtime / "charts.pem", "nodebake:apply", "system:masters")
        try:
            with closing(Api(config.server, config.authority.certificate, identity, _WRITE_TIMEOUT_S)) as api:
                # List the release before Helm creates anything, so that a crash leaves nothing unknown behind.
                outcomes = {**self._ledger.releases}
                outcomes[title] = outcomes.get(title, Outcome())._replace(digest="")
                if not self._take_lock(api, generation, outcomes):
                    return
                if outcome := self._run_helm(api, title, release):
                    outcomes[title] = outcome
                else:
                    del outcomes[title]
                if outcome and outcome.error:
                    self._pauses.extend(f"{generation} {title}")
                self._ledger = ledger.put(api, replace(self._ledger, holder="", releases=outcomes))
        finally:
            identity.remove()

    def _take_lock(self, api: Api, generation: int, outcomes: Mapping[str, Outcome]) -> bool:
        """Return False if another control plane was faster."""
        taken = replace(self._ledger, generation=generation, holder=self._config.node, releases=dict(outcomes))
        try:
            self._ledger = ledger.put(api, taken)
        except ApiError as error:
            if error.status != 409:
                raise
            return False
        return True

    def _run_helm(self, api: Api, title: str, release: HelmRelease | None) -> Outcome | None:
        """Return the release's new entry of the ledger, or None if the release was uninstalled."""

        def renew_lock() -> None:
            self._ledger = ledger.put(api, self._ledger)

        config = self._config
        helm = Helm(self._program, config.server, config.authority, config.runtime, api, renew_lock)
        verb = "install" if release else "uninstall"
        log.info("%sing the Helm release %s", verb, title)
        try:
            if release:
                helm.install(release)
            else:
                helm.uninstall(title)
        except HelmError as error:
            message = f"cannot {verb} the Helm release {title}: {error}"
            log.warning("%s; trying again", message)
            return Outcome(error=message)
        log.info("%sed the Helm release %s", verb, title)
        return Outcome(release.digest) if release else None

    def _report(self, inventory: Inventory, changed: Sequence[str], removed: Sequence[str]) -> None:
        """Write what remains to be done, for `nodebake status`."""
        warnings = [self._ledger.describe_unfinished(title) for title in changed]
        warnings += [error for title in removed if (error := self._ledger.releases[title].error)]
        report = {"artifact": inventory.digest, "warnings": warnings}
        write_atomic(self._config.runtime / "charts.json", json.dumps(report), mode=0o600)
