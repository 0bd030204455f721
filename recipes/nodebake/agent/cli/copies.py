"""The commands that work on the backup target as a whole, and on its copies of claims."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from itertools import groupby

from nodebake.protocol.backups.claims import ENABLED
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.tables import table

from ..backup_store import catalog, target_status
from ..backup_store.index import Contents
from ..backup_store.repository import REMEDY
from ..etcd import backup_target, uploads
from ..host import generations, identity
from ..host.log import printable
from ..host.system import System
from ..kube.client import ApiError
from ..restore import bundles
from .requirements import local_content_service, require_root
from .upload import note_etcd_backup

log = logging.getLogger(__name__)


def save_claims(names: Sequence[str], *, due: bool) -> ExitCode:
    """Copy the named claims, or all claims, namespaces and added images, and print each outcome."""
    system = _control_plane()
    from ..backup import save
    from ..backup_store import bound_claims, lease
    from ..kube import masters  # these modules need `cryptography`, which only control planes have

    if due:
        return _save_due(system)
    with masters.connect(system, lease.USER) as api:
        claims = {claim.name: claim for claim in bound_claims.read(api, True)}
    for name in names:
        if name not in claims:
            remedy = "Name a bound claim from `kubectl get pvc --all-namespaces` as NAMESPACE/CLAIM"
            raise UsageError(f"cannot copy {name}: there is no such claim with a volume", remedy)
    has_failed = False
    for claim in (claims[name] for name in names or claims):
        if claim.coverage.reason or not claim.is_covered:
            extent = "not copied whole" if claim.is_covered else "not copied"
            print(f"{claim.name}: {extent}: {claim.coverage.reason or claim.coverage.method}")
            has_failed |= bool(names or claim.coverage.reason)  # an opt-out names the omission
    for outcome in save.save(system, names or None):
        print(printable(outcome.describe(), 2000))
        has_failed |= bool(outcome.problem)
    if not claims:
        print("The cluster has no claim with a volume.")
    if not names:
        _save_images(system)
    if any(claims[name].coverage.reason for name in names or claims):
        print(f"To accept that a claim has no backup, give it the annotation {ENABLED}=false. {REMEDY}")
    return ExitCode.FAILURE if has_failed else ExitCode.OK


def _save_due(system: System) -> ExitCode:
    """Fail only if the API server has not recorded the problem for status. systemd then tries again soon."""
    from ..backup import save
    from ..backup_store import lease

    plan = generations.completed_plan(system)
    try:
        for outcome in save.save_due(system):
            log.log(logging.WARNING if outcome.problem else logging.INFO, "%s", printable(outcome.describe(), 2000))
        uploads.complete_pair(system, plan, bundles.upload)
        note_etcd_backup(system)
        _save_images(system, is_scheduled=True)
    except ApiError:
        raise
    except lease.TakenError as error:
        log.info("%s", error.problem)
    except AgentError as error:
        log.warning("%s", error)
    return ExitCode.OK


def _save_images(system: System, *, is_scheduled: bool = False) -> None:
    """Copy the images from `nodebake images add`, if the cluster has ever had one. Status shows a failure."""
    from ..backup_store import added_images, repair, session

    content = local_content_service()
    if added_images.exist(content):
        with session.writing(system, is_scheduled=is_scheduled) as opened:
            destination = opened.contents.keys[-1].of_cluster(opened.contents.target)
            try:
                repair.prepare(opened.contents, destination, is_unfinished=False)
                added_images.save(content, destination)
            except AgentError as error:
                target_status.update(opened.api, problem=f"cannot copy the added container images: {error}")
                raise


def list_backups() -> None:
    """Print the backups of etcd at the backup target. A control plane also prints copies and restore points."""
    require_root()
    system = System()
    lines = [f"{copy.size / 1e6:7.1f} MB  {copy.name}" for copy in uploads.listed(system)]
    print("\n".join(lines) or "The backup target has no backup of this cluster's etcd.")
    if identity.identity(system).role != "control-plane":
        return
    from ..restore.application import restore_points  # needs `cryptography`, which only control planes have

    with backup_target.attached(system) as target:
        contents = Contents(target)
        found = catalog.read(contents)
    for text in restore_points.listing(contents.index):
        print(f"\n{text}")
    by_claim = sorted(found.copies, key=lambda copy: copy.name)
    for name, copies in groupby(by_claim, key=lambda copy: copy.name):
        rows = [
            (copy.id, f"{copy.time:%Y-%m-%d %H:%M} UTC", f"{copy.size / 1e6:.1f} MB", ", ".join(copy.remarks))
            for copy in copies
        ]
        print(f"\n{table([[f'copies of {name}']])}\n{table(rows, indent=2)}")
    if found.problems:
        raise AgentError(f"cannot list all copies of claims: {'; '.join(found.problems)}", REMEDY)


def check() -> None:
    """Read all copies, repair what is damaged, and apply the retention."""
    system = _control_plane()
    from ..backup import save

    if problems := save.check(system):
        raise AgentError("\n  ".join(["the check has found problems:", *problems]))
    print("The backup of the claims is intact.")


def _control_plane() -> System:
    require_root()
    system = System()
    if identity.identity(system).role != "control-plane":
        raise UsageError("this machine is not a control plane", "Run this command on a control plane")
    backup_target.require(system)
    return system
