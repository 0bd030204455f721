"""The command `nodebake restore machine`: show the plan, ask, restore, and make a new backup."""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import ExitStack

from nodebake.protocol.errors import AgentError

from ...backup import choice, claim_pods, downtime, machine_restores, namespace_restores, node_client, node_launcher
from ...backup.hold_owner import Hold, Owner
from ...backup.machine_restores import Progress
from ...backup_store import bound_claims
from ...backup_store.index import Instant
from ...host.log import abbreviate, printable
from ...host.question import confirm
from ...host.system import System
from ...kube import masters
from ...kube.client import MERGE, Api
from ...kube.resources import NODES
from ...volumes import set_aside
from ..after_restore import after_restore
from ..application import main as application
from ..application.plan import Options as NamespaceOptions
from . import service
from .plan import Case, Options, Plan, Planner, steps_on
from .work import Work

log = logging.getLogger(__name__)

_USER = "nodebake:apply"  # the admission policy own-objects.yaml names it


def restore(system: System, options: Options) -> None:
    """Restore a machine's claims. Raise AgentError unless each has its data or was left out, and its pods a node."""
    name = options.machine
    with masters.connect(system, _USER) as api, node_client.connections(api, is_restore=True):
        progress = machine_restores.read(api).get(name, Progress())
        work = Work(api, options, progress)
        if progress.volumes:
            print("An interrupted run has filled volumes on other nodes. Their claims get those volumes first.")
            if options.dry_run:
                return
            work.switch_volumes()
        with ExitStack() as stack:
            plan = Planner(system, api, options, progress, stack).plan()
            lines = [f"  {printable(line, 2000)}" for line in plan.lines()] or ["  no claim needs data"]
            print(f"Plan for the machine {name}, which {plan.case}", *lines, sep="\n")
            if options.dry_run:
                return
            whole = [namespace for namespace in plan.mixed if _wants_whole(plan, namespace)]
            if plan.groups or plan.takes_out or plan.brings_back:
                _confirm(api, options, plan)
                print(f"If this command is interrupted, run it again: {options.hold.command}", flush=True)
            work.carry_out(plan)
        work.set_aside_leftovers()
        for namespace in whole:
            try:
                application.restore(system, NamespaceOptions(namespace, str(plan.mixed[namespace]), yes=options.yes))
            except AgentError as error:
                log.warning("%s: NOT RESTORED, because %s", namespace, error)
                work.failed.append(f"the namespace {namespace}")
        if plan.cordons and work.restored and not work.failed:
            api.call("PATCH", f"{NODES}/{name}", {"spec": {"unschedulable": True}}, kind=MERGE)
            print(f"{name} is cordoned. To let it run new pods again: kubectl uncordon {name}")
        remaining = {*plan.remaining, *work.failed, *_unfinished(api, options, plan, progress)}
        unscheduled = _unscheduled_pods(api, work.restored)
        for claim in work.restored:
            print(f"The claim {claim} has its data.")
        covered = {claim.name for claim in bound_claims.read(api, has_target=True) if claim.is_covered}
        if copied := sorted(covered.intersection(work.restored)):
            after_restore(system, copied)
    if remaining:
        remedy = "The reasons and the ways to go on are above. To leave a claim out, add: --without NAMESPACE/CLAIM"
        raise AgentError(f"the restore of {name} is not complete without {abbreviate(sorted(remaining))}", remedy)
    if unscheduled:
        problem = f"the claims have their data, but the pod {abbreviate(unscheduled)} has no node"
        raise AgentError(problem, "`kubectl describe pod` shows the reason")
    print(f"The restore of the machine {name} is complete.")


def _wants_whole(plan: Plan, namespace: str) -> bool:
    """Offer the whole namespace, and leave its claims to that restore. Otherwise the operator has to accept a mix."""
    point = plan.mixed[namespace]
    if point is None or not confirm(f"Take the whole namespace {namespace} back to restore point {point}?"):
        remedy = "Nothing was changed. Leave its claims out, with: --without NAMESPACE/CLAIM"
        choice.require_one_instant(namespace, Instant.SEVERAL, remedy)
        return False
    for step in plan.steps:
        if step.claim.namespace == namespace and step.copy:
            step.awaits = Hold(Owner.NAMESPACE, f"{namespace_restores.command(namespace)} --copy {point}")
    return True


def _confirm(api: Api, options: Options, plan: Plan) -> None:
    """Ask. The same command line can meet another case than the operator expects, so two cases need a word."""
    name = options.machine
    choice.require_trust([step.copy for group in plan.groups for step in group])
    if plan.case == Case.DEAD:
        print("A machine that is only cut off still writes to its network volumes, and a second writer destroys them.")
        is_confirmed = confirm(f"Is {name} powered off?", [name])
    else:
        is_confirmed = confirm("Continue?", ["move"] if plan.case == Case.LIVING else [], yes=options.yes)
    if not is_confirmed:
        remedy = "Nothing was changed. Run the command again, and answer. --yes replaces only the answer y"
        raise AgentError("the plan was not confirmed", remedy)
    choice.require_no_update(api, Owner.MACHINE)  # the questions may have waited for hours
    if plan.case == Case.DEAD:
        service.require_dead(api, name)


def _unfinished(api: Api, options: Options, plan: Plan, progress: Progress) -> set[str]:
    """Report and return the claims that have moved without data, or that a living machine has got meanwhile."""
    moved = {set_aside.claim_of(place.path) for place in progress.places}
    commands = {name: hold.command for name, hold in downtime.unfinished(api).items() if name in moved}
    if plan.case == Case.LIVING:
        present = {step.claim.name for step in steps_on(options.machine, bound_claims.read(api, has_target=True))}
        commands |= dict.fromkeys(present - {step.claim.name for step in plan.steps}, options.hold.command)
    for name in sorted(commands):
        print(f"The claim {name} still needs: {commands[name]}")
    return commands.keys() - options.without


def _unscheduled_pods(api: Api, names: Collection[str]) -> list[str]:
    """Wait for the scheduler, and return the claims' pods that still have no node."""

    def unscheduled() -> list[str]:
        pods = [pod for pod in claim_pods.find(api, names) if not pod["spec"].get("nodeName")]
        return ["{namespace}/{name}".format(**pod["metadata"]) for pod in pods]

    node_launcher.wait_for(lambda: {} if unscheduled() else {"is_done": True})
    return unscheduled()
