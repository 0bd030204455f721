"""Plan which claims an update saves before it changes applications. save_data.py saves them during the rollout."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator

from nodebake.protocol.backups.claims import Method
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.updates.rollout import Unsaved
from nodebake.protocol.updates.target import Build, ClusterTarget

from ....controller.objects.checkpoint import Checkpoint, Kind
from ....host.identity import identity
from ....host.log import abbreviate, short_reason
from ....host.system import System
from ....kube import masters
from .. import confirmation
from ..confirmation import Risk
from . import volume_obstacles
from .save_data import Selection

_CONTINUE = "continue"


class VolumePlan:
    """The part of an update's plan that is about volumes. All methods raise ApiError or OSError.

    Args:
        current: The target before this plan.
        target: The proposed target.
        namespaces: The namespaces in which the update may change data.
        retagged: Those of them with pods whose image gets new content under its tag, in their machine's turn.
        revokes: The machines' turns revoke credentials or rotate keys, so nothing may come before them.

    Raises:
        UpdateError: A restore has not finished.
    """

    def __init__(
        self,
        system: System,
        current: ClusterTarget,
        target: ClusterTarget,
        namespaces: Collection[str],
        *,
        retagged: Collection[str],
        revokes: bool,
    ) -> None:
        self._system = system
        self._target = target
        self._revokes = revokes
        self._begins_again = target.rollback_build is not None and _begins_again(current, target.rollback_build)
        with masters.connect(system) as api:
            self._selection = Selection(system, api, namespaces)
            self._restore = volume_obstacles.unfinished_restore(api)
            self._attempted = set() if self._begins_again else self._selection.attempted(api, target)
        if self._restore and not revokes:  # the machines' turns would interrupt it for no good reason
            raise UpdateError(f"cannot start the update: {self._restore}")
        self._kept = self._selection.chosen if self._selection.has_target or target.rollback_build else []
        self._exposed = [claim.name for claim in self._kept if claim.namespace in retagged]

    @property
    def unsaved(self) -> Unsaved | None:
        """The value for Rollout.unsaved."""
        claims = [claim for claim in self._selection.affected if claim.coverage.method != Method.OPTED_OUT]
        if not (claims or self._restore):
            return None
        namespaces = sorted({claim.namespace for claim in claims})
        return Unsaved(identity(self._system).node, bool(self._exposed) and not self._revokes, namespaces)

    def describe(self) -> Iterator[str]:
        """Yield the lines of the plan."""
        has_target = self._selection.has_target
        uncovered = defaultdict(list)
        for claim in self._selection.claims:
            if not has_target and claim.coverage.method != Method.OPTED_OUT:
                uncovered["the cluster has no backup target"].append(claim.name)
            elif claim.coverage.reason:
                uncovered[claim.coverage.reason].append(claim.name)
        for reason, names in uncovered.items():
            yield f"warning: no backup covers {', '.join(names)}: {reason}"
        kept = {claim.name for claim in self._kept}
        if names := [claim.name for claim in self._selection.affected if claim.name not in kept]:
            yield f"WARNING: not copied, so nothing can undo what this update does to the data: {', '.join(names)}"
        if self._restore:
            yield f"WARNING: the update pauses before it changes applications, because {self._restore}"
        verb = "copied first" if has_target else "cloned first on its node"
        for claim in self._kept:
            if claim.name in self._attempted and not has_target:
                yield f"not cloned again, because a rollback also undoes the previous update: {claim.name}"
            elif claim.coverage.method == Method.COMMAND:
                yield f"{verb}, with its application's command: {claim.name}"
            else:
                yield f"{verb}, with a short pause if its files keep changing: {claim.name}"
        if kept and (unsaved := self.unsaved) and not unsaved.is_first:
            yield "order: the machines, then the clones and copies, then the objects and Helm releases"

    def risks(self) -> Iterator[Risk]:
        """Yield the risk of a machine's turn that both revokes access and changes an application."""
        if self._revokes and self._exposed:
            yield Risk(
                "the revocation comes first, and brings new content under an old tag. A pod that restarts early may"
                f" change {abbreviate(self._exposed)} before the data is saved. To prevent that, use a new tag",
                _CONTINUE,
            )

    def forget_earlier_attempts(self) -> None:
        """Delete outdated records before the target moves. Raise UpdateError if that fails and the operator stops."""
        if not (self._begins_again and self._target.rollback_build):
            return
        try:
            with masters.connect(self._system) as api:
                Checkpoint(api, self._target.rollback_build).forget_all(Kind.COPY)
        except (AgentError, OSError) as error:  # the update may repair a webhook that refuses Secrets
            risk = Risk(f"a rollback could offer the data of an earlier update: {short_reason(error)}", _CONTINUE)
            print(risk)
            confirmation.require("continue the update", [risk])


def _begins_again(current: ClusterTarget, rollback_build: Build) -> bool:
    """Return whether the cluster has run on at the rollback generation, which outdates earlier attempts' records."""
    is_rolling_back = current.is_rollback and not current.is_finished  # it may be waiting for the recorded data
    return current.build.generation == rollback_build.generation and not is_rolling_back
