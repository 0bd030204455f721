"""Plan, confirm and carry out removals on a real API server, without machines."""

import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from nodebake.agent.controller.deployment import Plan
from nodebake.agent.controller.inventory import read_artifact
from nodebake.agent.kube.resources import CONFIG_MAPS
from nodebake.agent.update.command.objects.removal_plan import RemovalPlan
from nodebake.agent.update.coordinator import removals, transitions
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import CONFIG_MAP, Rollout, Trigger
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support.kubernetes.plane import Stand

INSTALLATION = Plan(ClusterTarget.first(Build(Generation(1))), is_running=True)


def plan_for(stand: Stand, artifact: Path) -> RemovalPlan:
    """Return the plan of an update to a folder from Stand.artifact()."""
    desired = read_artifact(artifact)
    plan = RemovalPlan(stand.admin)
    plan.add_releases(desired.inventory.document)
    plan.add_objects(desired.objects.values())
    return plan


def confirmed(plan: RemovalPlan) -> Rollout:
    """Return an update that has just started."""
    started = transitions.start(Rollout("digest", 2, 1.0, 10, 120), 0)
    return transitions.confirm(started, plan.announced, plan.revision)


def confirm_target(stand: Stand, folder: Path, target: ClusterTarget, plan: RemovalPlan | None = None) -> Rollout:
    """Start the rollout of a target for the controller that runs with `folder`."""
    started = confirmed(plan or RemovalPlan(stand.admin))
    rollout = store(stand, replace(started, target=target, is_rollback=target.is_rollback))
    (folder / "target.json").write_text(GenerationRecord(target=target).to_json())
    return rollout


def store(stand: Stand, rollout: Rollout, *triggers: Trigger) -> Rollout:
    """Store and return the rollout after these transitions."""
    for trigger in triggers:
        rollout = transitions.move(rollout, trigger, "")
    stand.control_plane.call("DELETE", CONFIG_MAPS, query={"fieldSelector": f"metadata.name={CONFIG_MAP}"})
    data = {"rollout": json.dumps(rollout.document())}
    stand.control_plane.call("POST", CONFIG_MAPS, {"metadata": {"name": CONFIG_MAP}, "data": data})
    return rollout


def carry_out(stand: Stand, plan: RemovalPlan, seconds: float = 0) -> dict[str, str]:
    """Confirm a plan and finish its update. Return title -> reason for what still exists after some seconds."""
    rollout = store(stand, confirmed(plan), Trigger.DONE, Trigger.DONE)
    work = removals.run(stand.control_plane, rollout)
    with patch.object(removals, "_DELETION_S", seconds):
        try:
            while True:
                next(work)
        except StopIteration as end:
            store(stand, rollout, Trigger.DONE)
            return dict(end.value)


def status_warnings(stand: Stand) -> str:
    """Return the warnings that the controller has written for `nodebake status`."""
    file = stand.folder / "runtime-control-1/status.json"
    return "\n".join(json.loads(file.read_text())["warnings"]) if file.exists() else ""
