"""The Helm releases that Nodebake manages: a ConfigMap that all control planes share, kube-system/nodebake-charts.

    data.generation   the highest generation for which Helm has run
    data.holder       the control plane on which Helm runs now, or ""
    data.renewals     counts the writes, so that other control planes see that the holder is alive
    data.releases     JSON: NAMESPACE/NAME -> digest of what is installed, and the last error
    data.attempts     JSON: NAMESPACE/NAME -> Attempt
    data.hooks        JSON: NAMESPACE/NAME -> HookRun
    data.installed    JSON: the releases that were installed once, even if their last upgrade has failed
    data.undone       ClusterTarget.sequence of the last rollback that has returned all releases to their undo records

Only these releases are ever uninstalled. The admission policy own-objects.yaml lets only control planes write the
ConfigMap.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import NamedTuple

from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json
from nodebake.protocol.updates.target import REAPPLY, ClusterTarget

from ...kube.client import Api, ApiError, get_object
from ...kube.resources import CONFIG_MAPS, NAMESPACE, command_to_delete

NAME = "nodebake-charts"


class Outcome(NamedTuple):
    """The result of the last operation on a release.

    Attributes:
        digest: HelmRelease.digest after a successful installation or upgrade, otherwise "".
        error: Why the operation has failed, or "".
    """

    digest: str = ""
    error: str = ""


class Attempt(NamedTuple):
    """The last entry of the cluster file that Nodebake has tried to install.

    Attributes:
        digest: HelmRelease.digest.
        overwrites: UID of the administrator's last revision before the first try, or "".
    """

    digest: str = ""
    overwrites: str = ""


class HookRun(NamedTuple):
    """The Jobs and pods among a release's hooks, in one attempt of a rollout. hooks.py maintains the entry.

    Attributes:
        attempt: Rollout.deployment_id, or "" during the cluster's installation.
        confirmed: Hook.started of the first hook that had started before this attempt, or "".
        started: The number of hooks that this attempt has started.
        is_stopped: Whether Helm has ended unsuccessfully after a hook had started, so that an operator has to decide.
        hook: Title of the last hook that has started, or "".
        state: That hook's hooks.State.
        log: That hook's last log lines.
    """

    attempt: str = ""
    confirmed: str = ""
    started: int = 0
    is_stopped: bool = False
    hook: str = ""
    state: str = ""
    log: str = ""

    def describe(self) -> str:
        """Return the state of the last hook for operators, or ""."""
        log = f". Its last log lines: {self.log}" if self.log else ""
        return f"the hook {self.hook} {self.state}{log}" if self.hook else ""


@dataclass(frozen=True, slots=True)
class ManagedReleases:
    """The content of the ConfigMap.

    Attributes:
        version: The ConfigMap's resourceVersion, or None if the ConfigMap does not exist yet.
        installed: The releases that have a digest, or have had one. Only a decision installs them from scratch again.
    """

    generation: int = 0
    holder: str = ""
    renewals: int = 0
    releases: Mapping[str, Outcome] = field(default_factory=dict)
    version: str | None = None
    attempts: Mapping[str, Attempt] = field(default_factory=dict)
    hooks: Mapping[str, HookRun] = field(default_factory=dict)
    undone: int = 0
    installed: Sequence[str] = ()

    def __post_init__(self) -> None:
        titles = tuple(title for title, outcome in self.releases.items() if outcome.digest or title in self.installed)
        object.__setattr__(self, "installed", titles)

    def with_outcome(self, title: str, outcome: Outcome) -> ManagedReleases:
        """Return a copy with a release's new outcome, and without anything about its earlier runs of Helm."""
        return replace(
            self,
            releases={**self.releases, title: outcome},
            attempts={name: attempt for name, attempt in self.attempts.items() if name != title},
            hooks={name: run for name, run in self.hooks.items() if name != title},
            installed=[name for name in self.installed if name != title],
        )

    def differing(self, digests: Mapping[str, str]) -> list[str]:
        """Return the releases that are not installed with these digests: NAMESPACE/NAME -> HelmRelease.digest."""
        return [title for title, digest in digests.items() if self.releases.get(title, Outcome()).digest != digest]

    def awaits_rollback(self, target: ClusterTarget) -> bool:
        """Return whether the target is a rollback for which releases may still have undo records."""
        return target.is_rollback and self.version is not None and self.undone != target.sequence

    def rollback_errors(self, attempt: str) -> dict[str, str]:
        """Return NAMESPACE/NAME -> message for failed releases, with the errors of one Rollout.deployment_id."""
        tried = {title for title, run in self.hooks.items() if run.attempt == attempt}
        return {
            title: outcome.error if title in tried else f"the Helm release {title} is being rolled back"
            for title, outcome in self.releases.items()
            if outcome.error
        }

    def has_tried(self, title: str, digest: str) -> bool:
        """Return whether the last operation on a release was for the entry with this digest."""
        return self.attempts.get(title, Attempt()).digest == digest

    def yields_to(self, manual: Json, title: str, digest: str) -> bool:
        """Return whether records.last_manual() stands, because it is newer than the entry with this digest."""
        return bool(manual) and self.has_tried(title, digest) and manual["uid"] != self.attempts[title].overwrites

    def describe_unfinished(self, title: str) -> str:
        """Return why a release of differing() is not installed."""
        outcome = self.releases.get(title, Outcome())
        hook = self.hooks.get(title, HookRun()).hook
        if outcome.error:
            return outcome.error
        if hook and not outcome.digest:  # with a digest, the hook is from an earlier run
            return f"the Helm release {title} has started the hook {hook}"
        return f"the Helm release {title} is being installed or upgraded"


_MANAGED_RELEASES = Reader(
    ManagedReleases,
    f"the record of Helm releases in the ConfigMap {NAME}",
    "To start a new record, which forgets the releases that have left the cluster file, run:"
    f" {command_to_delete(NAME)}. Then run on a control plane: {REAPPLY}",
    required=("holder", "releases", "attempts"),
)


def get(api: Api) -> ManagedReleases:
    """Return the ConfigMap's content, which is empty until Helm has run. Raise UnreadableRecord if it is damaged."""
    config_map = get_object(api, f"{CONFIG_MAPS}/{NAME}")
    if not config_map:
        return ManagedReleases()
    data = config_map.get("data", {})
    texts = {"holder": data.get("holder"), "version": config_map["metadata"]["resourceVersion"]}
    return _MANAGED_RELEASES.parse_values(data | {key: json.dumps(text) for key, text in texts.items()})


def put(api: Api, managed: ManagedReleases) -> ManagedReleases:
    """Replace managed.version, and return what is stored now.

    Raises:
        ApiError: With the status 409 if another control plane has written the ConfigMap since.
    """
    managed = replace(managed, renewals=managed.renewals + 1)
    metadata = {"name": NAME, "namespace": NAMESPACE}
    data = {
        "generation": str(managed.generation),
        "holder": managed.holder,
        "renewals": str(managed.renewals),
        "undone": str(managed.undone),
        "installed": json.dumps(managed.installed),
        "releases": json.dumps({title: outcome._asdict() for title, outcome in managed.releases.items()}),
        "attempts": json.dumps(
            {title: entry for title, entry in managed.attempts.items() if title in managed.releases}
        ),
        "hooks": json.dumps({title: entry for title, entry in managed.hooks.items() if title in managed.releases}),
    }
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
    if managed.version is None:
        stored = api.call("POST", CONFIG_MAPS, config_map)
    else:
        metadata["resourceVersion"] = managed.version
        stored = api.call("PUT", f"{CONFIG_MAPS}/{NAME}", config_map)
    return replace(managed, version=stored["metadata"]["resourceVersion"])


def require_idle(managed: ManagedReleases) -> None:
    """Raise AgentError while Helm runs, because a write of the ConfigMap would end it."""
    if managed.holder:
        raise AgentError(
            f"cannot change Helm releases while Helm runs on {managed.holder}",
            "Wait until the update has finished, or pause it: kubectl nodebake update pause. Then try again",
        )


def set_outcome(api: Api, title: str, outcome: Outcome) -> None:
    """Store ManagedReleases.with_outcome() from outside the controller. Raise like require_idle() and get()."""
    while True:
        stored = get(api)
        require_idle(stored)
        try:
            put(api, stored.with_outcome(title, outcome))
        except ApiError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise
        else:
            return
