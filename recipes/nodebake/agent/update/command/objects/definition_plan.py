"""Compare the CustomResourceDefinitions that an update applies with the live ones."""

from __future__ import annotations

from collections.abc import Collection

from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.updates.target import ClusterTarget

from ....controller.apply.recorded_apply import RecordedApply
from ....controller.charts import managed_releases, releases
from ....controller.deployment import Plan
from ....controller.inventory import DesiredState
from ....controller.objects import definitions
from ....host.log import printable
from ....kube.client import Api
from .release_plan import Renderer

_SHOWN_PARTS = 20  # of each definition


class DefinitionPlan:
    """The result of one comparison. A rollback needs none, because it changes no existing definition.

    Args:
        api: A client that may read all objects.
        render: Renders the target's charts.
        accepted: The names from --accept-loss.

    Attributes:
        lines: The text for the operator.
        losses: The accepted losses.

    Raises:
        UpdateError: A loss is not accepted.
        ApiError: The API server refuses a request.
        OSError: The API server does not answer.
    """

    def __init__(
        self, api: Api, desired: DesiredState, target: ClusterTarget, render: Renderer, accepted: Collection[str]
    ) -> None:
        self.lines: list[str] = []
        recorded = RecordedApply(api, desired, Plan(target, is_running=False))
        wanted = [item for name, item in desired.objects.items() if recorded.replaces_definition(name)]
        for release in managed_releases.get(api).differing(releases.digests(desired.inventory.document)):
            try:
                wanted += filter(definitions.is_definition, render(release))
            except (AgentError, TimeoutError, FileNotFoundError):  # the update may bring a missing kind, or Helm itself
                self.lines.append(
                    f"Helm release {release}: cannot be rendered yet."
                    " Definitions in its templates are compared just before Helm runs"
                )
        self.losses = [loss for item in wanted if (loss := definitions.loss(api, item))]
        if refused := [loss for loss in self.losses if loss.name not in accepted]:
            listing = "".join(f"\n  {_describe(loss)}" for loss in refused)
            options = " ".join(f"--accept-loss {loss.name}" for loss in refused)
            raise UpdateError(
                f"cannot start the update: existing objects may lose data:{listing}\nNo object was changed",
                "To keep the data, build with the cluster's definitions or with newer ones."
                f" If you do not need the data, add:\n  {options}",
            )
        self.lines += [f"ACCEPTED LOSS: {_describe(loss)}" for loss in self.losses]


def _describe(loss: definitions.Loss) -> str:
    return printable(f"{loss.name} loses {loss.describe(_SHOWN_PARTS)}", 1900)
