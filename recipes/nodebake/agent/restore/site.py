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
from pathlib import PurePosixPath

from nodebake.protocol import paths
from nodebake.protocol.backups.claims import is_active
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import is_serving
from nodebake.protocol.updates.ancestry import Head

from ..backup import choice, node_client
from ..backup_store import added_images, bound_claims, catalog
from ..backup_store.repository import Repository
from ..etcd import backup_target, backups, retention, uploads
from ..host import generations, identity
from ..host.log import abbreviate
from ..host.question import confirm
from ..host.system import System
from ..install import generation_record
from ..install.store import share_payloads
from ..kube import masters
from ..kube.client import Api
from ..update.command import control
from ..update.machine import behind
from ..volumes.directory import LocalVolume
from . import bundles, control_planes, interim, nodes, plan, site_claims, typed_target
from .after_restore import after_restore
from .bundles import Index
from .progress import Progress, wait
from .site_claims import Fate, Outcome, SiteClaims

log = logging.getLogger(__name__)


_SETTLE_S = 300  # for restored applications to start, and for new machines to finish their installation
_RETRY_S = 15


@dataclass(frozen=True)
class Options:
    """The options of the command.

    Attributes:
        target: The location of a backup target to use instead of the configured one, or "".
        backup: The name of a backup of etcd, or "" for the newest one.
        omitted: The machines and the claims NAMESPACE/CLAIM to go on without.
        dry_run: Only show the plan.
        yes: Do not ask, unless a cluster has to be ended.
    """

    target: str
    backup: str
    omitted: Sequence[str]
    dry_run: bool
    yes: bool

    @property
    def absent(self) -> list[str]:
        """The machines to go on without."""
        return [name for name in self.omitted if "/" not in name]

    @property
    def again(self) -> str:
        """The command that continues this restore."""
        chosen = [f"--{name}={value}" for name, value in (("target", self.target), ("copy", self.backup)) if value]
        return shlex.join([*site_claims.COMMAND.split(), *chosen, *_without(self.omitted)])


def _without(names: Collection[str]) -> list[str]:
    return [f"--without={name}" for name in names]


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
                os.execv(paths.NODEBAKE, [paths.NODEBAKE, "restore", "site", *_without(options.omitted)])  # noqa: S606
            control_planes.restore_etcd(system, index, progress, options.absent)
            with _opened_catalog(system) as found:
                claims = _restore_applications(system, found, progress, options)
            if restored := [claim.name for claim in claims if claim.fate == Fate.RESTORED]:
                after_restore(system, restored)
            system.path(paths.SITE_RESTORE).unlink()
            left_out = [claim.name for claim in claims if claim.fate == Fate.LEFT_OUT]
            _confirm_target(system, options, left_out)
            omissions = [*options.absent, *left_out]
            print(f"The site is restored, without {', '.join(omissions)}." if omissions else "The site is restored.")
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
    written = interim.pending(system) | (interim.find(system) if ended else {})
    print(*plan.describe(index, None if is_restored else backup, copies, ended, written), sep="\n")
    if options.dry_run:
        return None
    for cluster in ended:
        if not confirm(f"Restore the site, and end the etcd cluster {cluster}?", [cluster]):
            raise AgentError("the ID was not typed", "Nothing was changed. --yes is not enough to end a cluster")
    is_confirmed = ended or options.yes or (earlier and earlier.backup == backup.name)
    if not is_confirmed and not confirm("Restore the site?"):
        raise AgentError("the plan was not confirmed", "Nothing was changed. Answer y, or add --yes")
    print(f"If this command is interrupted, continue with: {options.again}")
    interim.remember(system, written)
    return Progress(backup.name, dict.fromkeys(ended, "") | abandoned, earlier.begun if earlier else [])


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


def _restore_applications(
    system: System, found: catalog.Catalog, progress: Progress, options: Options
) -> list[Outcome]:
    """Restore images, Nodes and volumes, and return the claims' outcomes. One failure does not stop the others."""
    failed = []
    if found.problems:
        print("The copies that cannot be read may be the newest or the only ones of some claims and added images.")
        if confirm("Use the copies that can be read, even if they are older?"):
            found = replace(found, problems=[], doubtful=[])
        else:
            failed.append("the copies that cannot be read")
    # Each repository gets all images.
    newest = [repository for repository in found.repositories[-1:] if repository not in found.doubtful]
    if not _report("restore the added images", partial(_restore_images, *newest)):
        failed.append("the added images")
    wait(partial(_end_restored_rollout, system))
    with masters.connect(system, "nodebake:restore") as api, node_client.connections(api, is_restore=True):
        target = generations.record(system).target
        if target and target.is_restored:  # a working site keeps the Nodes of the workers that are off
            nodes.bring_back(system, api, list(filter(None, progress.abandoned.values())), options.absent)
        if not _report("back up etcd", partial(_back_up_etcd, system)):
            failed.append("a new backup of etcd")
        claims = _restore_claims(system, api, found, progress, options)
        _set_interim_data_aside(system, api, options)
    missing = [claim.name for claim in claims if claim.fate == Fate.MISSING]
    if failed or missing:
        remedy = f"Follow the advice above, and run again: {options.again}"
        if missing:
            remedy += f"\n  To go on without these claims: {options.again} {shlex.join(_without(missing))}"
        lacking = abbreviate([*failed, *missing])
        raise AgentError(f"cannot finish the restore: the cluster runs, but lacks {lacking}", remedy)
    if target and target.is_restored:
        _wait_for_applications(system, [claim.name for claim in claims if claim.fate != Fate.LEFT_OUT])
    return claims


def _restore_claims(
    system: System, api: Api, found: catalog.Catalog, progress: Progress, options: Options
) -> list[Outcome]:
    """Print and return an outcome for each claim of the cluster, and for those that only the target knows."""
    bound = {claim.name: claim for claim in bound_claims.read(api, True)}
    needed = [copy for copy in found.last_good_copies() if copy.name in bound and copy.name not in options.omitted]
    is_trusted = choice.are_trusted(needed)
    claims = SiteClaims(api, found, options.omitted, is_trusted, options.again, system, progress, bound.values())
    outcomes = []
    for name, claim in bound.items():
        failure = Outcome(name, Fate.MISSING, f"of this error. To choose other data, run: sudo nodebake restore {name}")
        outcomes.append(_attempt(f"restore {name}", partial(claims.settle, claim)) or failure)
        print(outcomes[-1].describe())
    backup = retention.parse_name(PurePosixPath(progress.backup).name)
    for outcome in claims.unknown(bound, backup.time if backup else datetime.min.replace(tzinfo=UTC)):
        outcomes.append(outcome)
        print(outcome.describe())
    return outcomes


def _set_interim_data_aside(system: System, api: Api, options: Options) -> None:
    """Set the empty cluster's volumes aside. The site is whole without this step, so a failure only names the place."""
    volumes = interim.pending(system)
    for path, machine in list(volumes.items()):
        action = partial(interim.set_aside, api, path, machine)
        if machine in options.absent or not _report("set the empty cluster's data aside", action):
            print(f"The empty cluster's data stays on {machine} in {path}")
        del volumes[path]
        interim.remember(system, volumes)


def _wait_for_applications(system: System, names: Collection[str]) -> None:
    """Give the pods of these claims time to start, because the hooks of the site's last update may need a database."""
    deadline = time.monotonic() + _SETTLE_S

    def obstacle() -> str:
        if time.monotonic() > deadline:
            return ""
        waiting = _with_waiting_pods(system, names)
        return f"up to {_SETTLE_S // 60} minutes until the pods of {abbreviate(waiting)} are ready" if waiting else ""

    wait(obstacle)


def _with_waiting_pods(system: System, names: Collection[str], absent: Collection[str] = ()) -> list[str]:
    """Return those of these claims that have a pod which is not ready, except the claims on the absent machines."""
    with masters.connect(system, "nodebake:restore") as api:
        claims = [claim for claim in bound_claims.read(api, True) if claim.name in names]
    waiting = []
    for claim in claims:
        volume = LocalVolume.of(claim.volume)
        is_absent = volume is not None and volume.node in absent
        if not is_absent and not all(map(is_serving, filter(is_active, claim.pods))):
            waiting.append(claim.name)
    return waiting


def _attempt[T](verb: str, action: Callable[[], T]) -> T | None:
    """Return an action's result, or None after an error. Try twice, because nodes have only just joined."""
    for pause_s in (0, _RETRY_S):
        time.sleep(pause_s)
        try:
            return action()
        except (AgentError, OSError) as error:
            log.warning("cannot %s: %s", verb, error)
    return None


def _report(verb: str, action: Callable[[], str]) -> bool:
    """Print an action's report, and return whether it has succeeded."""
    report = _attempt(verb, action)
    if report:
        print(report)
    return report is not None


def _restore_images(repository: Repository | None = None) -> str:
    names = []
    if repository and (not repository.is_retired or choice.ask_about_retired_key("the copies of the added images")):
        names = added_images.restore(share_payloads.wait_for_content_service(), repository)
    return f"added images: restored {abbreviate(names) or 'none'}"


def _back_up_etcd(system: System) -> str:
    """Let uploads continue, which go by the installation in the newest local backup."""
    return f"etcd is backed up in {backups.create(identity.environment(system))}"


def _end_restored_rollout(system: System) -> str:
    """Abort a rollout that was running at the time of the backup. Return what is in the way, or ""."""
    target = generation_record.synchronize(system).target
    try:
        with control.connect(system) as config_map:
            rollout = config_map.confirmed
        if target and target.is_restored and rollout and rollout.is_running:
            control.abort(system)
    except AgentError as error:
        return f"for the API server: {error.problem}"
    return ""


def _confirm_target(system: System, options: Options, left_out: Collection[str]) -> None:
    """Confirm the site's own plan again. That rollout updates objects, and whatever machines still lack.

    The rollout would wait in vain for the pods of the claims in `left_out`, unless their machines are offline.
    """
    target = generation_record.synchronize(system).target
    reapply = [paths.NODEBAKE, "update", "reapply", *_without(options.absent)]
    remedy = f"Read the plan of `{shlex.join(['sudo', 'nodebake', *reapply[1:]])}`, and confirm it"
    if target and target.is_restored:
        if not target.is_finished:
            rollback = shlex.join(["sudo", "nodebake", "update", "rollback", *_without(options.absent)])
            print(f"The last update or rollback had not finished. {remedy}, or run: {rollback}")
        elif behind.installed(system).highest.generation.number > target.confirmed.number:
            print(f"This machine's ISO is newer than the site's last update, so no object changes for now. {remedy}.")
        elif left_out and (waiting := _with_waiting_pods(system, left_out, options.absent)):
            print(
                f"The pods of {abbreviate(waiting)} are not ready, so no object changes for now. First restore each"
                f" claim, or accept an empty volume with --empty: sudo nodebake restore {waiting[0]}\n{remedy}."
            )
        else:
            print("Checking that all machines and objects have the site's generation")
            deadline = time.monotonic() + _SETTLE_S
            while (
                subprocess.run([*reapply, "--dry-run"], capture_output=True).returncode and time.monotonic() < deadline
            ):
                time.sleep(5)
            if subprocess.run([*reapply, "--yes"]).returncode:
                raise AgentError("cannot finish the restore: the rollout has failed", remedy)
    elif target and not target.is_finished:  # an earlier run has started the rollout
        remedy = "To see its state and the next steps, run: sudo nodebake update"
        raise AgentError("cannot finish the restore: the rollout has not finished", remedy)


@contextmanager
def _opened_catalog(system: System) -> Iterator[catalog.Catalog]:
    with catalog.opened(system) as found:
        for problem in found.problems:
            log.warning("WARNING: %s", problem)
        yield found
