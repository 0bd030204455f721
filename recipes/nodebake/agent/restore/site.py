"""Implement `nodebake restore site`. Each step finds out what is left to do, so the command can be repeated.

All functions raise AgentError or OSError.
"""

from __future__ import annotations

import logging
import os
import shlex
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from nodebake.protocol import paths
from nodebake.protocol.claims import is_active
from nodebake.protocol.descent import Head
from nodebake.protocol.errors import AgentError
from nodebake.protocol.workloads import is_serving

from ..etcd import backup_target, backups, uploads
from ..host import generations, identity
from ..host.log import abbreviate
from ..host.system import System
from ..install import cluster_record, share_payloads
from ..kube import masters
from ..update.command import control
from ..update.machine import behind
from ..volumes import added_images, catalog, survey
from ..volumes.repository import Repository
from ..volumes.restore import restore_lost
from . import bundles, control_planes, nodes, plan, retired_keys, typed_target
from .bundles import Index
from .progress import Progress, wait

log = logging.getLogger(__name__)

_SETTLE_S = 300  # for restored applications to start, and for new machines to finish their installation
_RETRY_S = 15


@dataclass(frozen=True)
class Options:
    """The options of the command.

    Attributes:
        target: The location of a backup target to use instead of the configured one, or "".
        backup: The name of a backup of etcd, or "" for the newest one.
        absent: The machines to go on without.
        dry_run: Only show the plan.
        yes: Do not ask, unless a cluster has to be ended.
    """

    target: str
    backup: str
    absent: Sequence[str]
    dry_run: bool
    yes: bool

    @property
    def without(self) -> list[str]:
        """`absent` as arguments of a command."""
        return [f"--without={name}" for name in self.absent]

    @property
    def again(self) -> str:
        """The command that continues this restore."""
        chosen = [f"--{name}={value}" for name, value in (("target", self.target), ("copy", self.backup)) if value]
        return shlex.join(["sudo", "nodebake", "restore", "site", *chosen, *self.without])


def restore(system: System, options: Options) -> None:
    """Show the plan, ask, and restore the site."""
    installed = behind.installed(system).highest
    try:
        if options.target or not backup_target.settings(system).sections():
            typed_target.ask(system, options.target)
        index = bundles.read_index(system)
        available = uploads.listed(system)
        if progress := _agree(system, index, installed, available, options):
            _install_generation(system, index, progress)
            if installed.generation.number < index.generation:  # the site's own agent has other keys and programs
                os.execv(paths.NODEBAKE, [paths.NODEBAKE, "restore", "site", *options.without])  # noqa: S606
            control_planes.restore_etcd(system, index, progress, options.absent)
            with _opened_catalog(system) as found:
                _restore_applications(system, found, progress, options)
            system.path(paths.SITE_RESTORE).unlink()
            _confirm_target(system, options)
    finally:
        if not system.exists(paths.SITE_RESTORE):
            system.path(paths.TYPED_BACKUP_TARGET).unlink(missing_ok=True)


def _agree(
    system: System, index: Index, installed: Head, available: Sequence[uploads.Copy], options: Options
) -> Progress | None:
    """Print the plan, and ask unless it is confirmed already. Return None after a dry run."""
    plan.check_generation(index, installed)
    earlier = Progress.load(system)
    backup = plan.choose_backup(available, options.backup or (earlier.backup if earlier else ""), datetime.now(UTC))
    is_restored = control_planes.is_restored(system, index)
    abandoned = earlier.abandoned if earlier else {}
    ended = [] if is_restored else sorted(control_planes.clusters_to_end(system, available) - abandoned.keys())
    copies = None
    if installed.generation.number >= index.generation:
        with _opened_catalog(system) as found:
            copies = found.last_good_copies()
    print(*plan.describe(index, None if is_restored else backup, copies, ended), sep="\n")
    if options.dry_run:
        return None
    for cluster in ended:
        if control.ask(f"To restore the site and end the etcd cluster {cluster}, type its ID: ") != cluster:
            raise AgentError("the ID was not typed", "Nothing was changed. --yes is not enough to end a cluster")
    is_confirmed = ended or options.yes or (earlier and earlier.backup == backup.name)
    if not is_confirmed and control.ask("Restore the site? [y/N] ") not in ("y", "yes"):
        raise AgentError("the plan was not confirmed", "Nothing was changed. Answer y, or add --yes")
    print(f"If this command is interrupted, continue with: {options.again}")
    return Progress(backup.name, dict.fromkeys(ended, "") | abandoned)


def _install_generation(system: System, index: Index, progress: Progress) -> None:
    """Offer the site's bundles to all control planes, and wait until this one has installed them."""
    content = share_payloads.wait_for_content_service()  # an installation has only just requested its restart
    try:
        bundles.download(system, content, index)
    except bundles.DamagedBlobError as error:
        if behind.installed(system).highest.generation.number < index.generation:
            raise
        log.warning("%s. Going on without the bundles, so other machines need their newest ISOs too", error.problem)
        index = replace(index, entries={})
    progress.store(system)
    generations.remember(system, replace(index.record, newest=None))
    is_restored = control_planes.is_restored(system, index)
    if not is_restored:
        generations.hold(system)  # a restored rollout must not restart this machine
        control_planes.abandon_other_cluster(system, index, progress)
    bundles.publish(content, index, kept=content.call("GET", "/entries") if is_restored else ())
    control_planes.wait_for_generation(system, index, progress)


def _restore_applications(system: System, found: catalog.Catalog, progress: Progress, options: Options) -> None:
    """Restore images, Nodes and volumes. One failure does not stop the others."""
    outcomes = {}
    if found.problems:
        print("The copies that cannot be read may be the newest or the only ones of some claims and added images.")
        if control.ask("Use the copies that can be read, even if they are older? [y/N] ") in ("y", "yes"):
            found = replace(found, problems=[], doubtful=[])
        else:
            outcomes["the copies that cannot be read"] = False
    # Each repository gets all images.
    newest = [repository for repository in found.repositories[-1:] if repository not in found.doubtful]
    outcomes["the added images"] = _attempt("the added images", partial(_restore_images, *newest))
    wait(partial(_end_restored_rollout, system))
    with masters.connect(system, "nodebake:restore") as api:
        target = generations.record(system).target
        if target and target.is_restored:  # a working site keeps the Nodes of the workers that are off
            nodes.bring_back(system, api, list(filter(None, progress.abandoned.values())), options.absent)
        outcomes["a new backup of etcd"] = _attempt("the backups of etcd", partial(_back_up_etcd, system))
        copies = [copy for copy in found.last_good_copies() if not found.may_hide_better(copy)]
        retired = [copy.name for copy in copies if copy.repository.is_retired]
        is_trusted = not retired or retired_keys.are_trusted(f"the copies of {', '.join(retired)}")
        targets = survey.Record.read(api).targets
        for copy in copies:
            if copy.node in options.absent:
                print(f"{copy.name}: left out, because it was on {copy.node}")
            elif copy.repository.is_retired and not is_trusted:
                print(f"{copy.name}: left out, because its copy has a retired key")
            else:
                objection = found.objection(copy, targets)
                outcomes[copy.name] = _attempt(copy.name, partial(restore_lost, api, copy, objection))
    if failed := [name for name, has_succeeded in outcomes.items() if not has_succeeded]:
        raise AgentError(
            f"cannot finish the restore: the cluster runs, but lacks {abbreviate(failed)}",
            "Remove the cause, add the images again, or run `sudo nodebake restore NAMESPACE/CLAIM --copy ID` with"
            f" another copy. Then run again: {options.again}",
        )
    if target and target.is_restored:
        _wait_for_applications(system, outcomes.keys())


def _wait_for_applications(system: System, names: Collection[str]) -> None:
    """Give the pods of these claims time to start, because the hooks of the site's last update may need a database."""
    deadline = time.monotonic() + _SETTLE_S

    def obstacle() -> str:
        if time.monotonic() > deadline:
            return ""
        with masters.connect(system, "nodebake:restore") as api:
            restored = [claim for claim in survey.read(api, True) if claim.name in names]
        waiting = [claim.name for claim in restored if not all(map(is_serving, filter(is_active, claim.pods)))]
        return f"up to {_SETTLE_S // 60} minutes until the pods of {abbreviate(waiting)} are ready" if waiting else ""

    wait(obstacle)


def _attempt(subject: str, action: Callable[[], str]) -> bool:
    """Print an action's report, and return whether it has succeeded. Try twice, because nodes have only just joined."""
    for pause_s in (0, _RETRY_S):
        time.sleep(pause_s)
        try:
            report = action()
        except (AgentError, OSError) as error:
            log.warning("cannot restore %s: %s", subject, error)
        else:
            print(report)
            return True
    return False


def _restore_images(repository: Repository | None = None) -> str:
    names = []
    if repository and (not repository.is_retired or retired_keys.are_trusted("the copies of the added images")):
        names = added_images.restore(share_payloads.wait_for_content_service(), repository)
    return f"added images: restored {abbreviate(names) or 'none'}"


def _back_up_etcd(system: System) -> str:
    """Let uploads continue, which go by the installation in the newest local backup."""
    return f"etcd is backed up in {backups.create(identity.environment(system))}"


def _end_restored_rollout(system: System) -> str:
    """Abort a rollout that was running at the time of the backup. Return what is in the way, or ""."""
    target = cluster_record.synchronize(system).target
    try:
        with control.connect(system) as config_map:
            rollout = config_map.confirmed
        if target and target.is_restored and rollout and rollout.is_running:
            control.abort(system)
    except AgentError as error:
        return f"for the API server: {error.problem}"
    return ""


def _confirm_target(system: System, options: Options) -> None:
    """Confirm the site's own plan again. That rollout updates objects, and whatever machines still lack."""
    target = cluster_record.synchronize(system).target
    reapply = [paths.NODEBAKE, "update", "reapply", *options.without]
    remedy = f"Read the plan of `{shlex.join(['sudo', 'nodebake', *reapply[1:]])}`, and confirm it"
    if target and target.is_restored:
        if not target.is_finished:
            rollback = shlex.join(["sudo", "nodebake", "update", "rollback", *options.without])
            print(f"The last update or rollback had not finished. {remedy}, or run: {rollback}")
        elif behind.installed(system).highest.generation.number > target.confirmed.number:
            print(f"This machine's ISO is newer than the site's last update, so no object changes for now. {remedy}.")
        else:
            print("The data is back. Checking that all machines and objects have the site's generation")
            deadline = time.monotonic() + _SETTLE_S
            while (
                subprocess.run([*reapply, "--dry-run"], capture_output=True).returncode and time.monotonic() < deadline
            ):
                time.sleep(5)
            if subprocess.run([*reapply, "--yes"]).returncode:
                raise AgentError("cannot finish the restore: the data is back, but the rollout has failed", remedy)
    print("The site is restored. To find volumes that had no copy, run: sudo nodebake status")


@contextmanager
def _opened_catalog(system: System) -> Iterator[catalog.Catalog]:
    with catalog.opened(system) as found:
        for problem in found.problems:
            log.warning("WARNING: %s", problem)
        yield found
