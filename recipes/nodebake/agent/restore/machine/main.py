"""The command `nodebake restore machine`: show the plan, ask, restore, and make a new backup."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack

from nodebake.protocol.errors import AgentError

from ...backup import choice, claim_pods, machine_restores, node_client, node_launcher
from ...backup.hold_owner import Owner
from ...backup.machine_restores import Progress
from ...backup_store import bound_claims
from ...backup_store.index import Instant
from ...host.log import abbreviate, printable
from ...host.question import confirm
from ...host.system import System
from ...kube import masters
from ...kube.client import Api
from ..after_restore import after_restore
from . import service
from .plan import Case, Options, Plan, Planner
from .work import Work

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
            if plan.groups or plan.takes_out or plan.brings_back:
                _confirm(api, options, plan)
                print(f"If this command is interrupted, run it again: {options.hold.command}", flush=True)
            work.carry_out(plan)
        work.set_aside_leftovers()
        unscheduled = _unscheduled_pods(api, work.restored)
        for claim in work.restored:
            print(f"The claim {claim} has its data.")
        covered = {claim.name for claim in bound_claims.read(api, has_target=True) if claim.is_covered}
        if copied := sorted(covered.intersection(work.restored)):
            after_restore(system, copied)
    for namespace, command in plan.mixed.items():
        print(f"To take all claims of {namespace} back to the same backup: {command}")
    if remaining := sorted({*plan.remaining, *work.failed}):
        remedy = "The reasons and the ways to go on are above. To leave a claim out, add: --without NAMESPACE/CLAIM"
        raise AgentError(f"the restore of {name} is not complete without {abbreviate(remaining)}", remedy)
    if unscheduled:
        problem = f"the claims have their data, but the pod {abbreviate(unscheduled)} has no node"
        raise AgentError(problem, "`kubectl describe pod` shows the reason")
    print(f"The restore of the machine {name} is complete.")


def _confirm(api: Api, options: Options, plan: Plan) -> None:
    """Ask. The same command line can meet another case than the operator expects, so two cases need a word."""
    name = options.machine
    choice.require_trust([step.copy for group in plan.groups for step in group])
    for namespace in plan.mixed:
        remedy = "Nothing was changed. Leave its claims out, with: --without NAMESPACE/CLAIM"
        choice.require_one_instant(namespace, Instant.SEVERAL, remedy)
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


def _unscheduled_pods(api: Api, names: Collection[str]) -> list[str]:
    """Wait for the scheduler, and return the claims' pods that still have no node."""

    def unscheduled() -> list[str]:
        pods = [pod for pod in claim_pods.find(api, names) if not pod["spec"].get("nodeName")]
        return ["{namespace}/{name}".format(**pod["metadata"]) for pod in pods]

    node_launcher.wait_for(lambda: {} if unscheduled() else {"is_done": True})
    return unscheduled()
