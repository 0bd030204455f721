"""The commands that change only this machine: `nodebake apply` and `rollback`."""

from __future__ import annotations

import logging
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.artifacts.media import TARBALL
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.exit_codes import FIRST_BOOT_REASONS, ExitCode
from nodebake.protocol.machine.daemons import FIRST_BOOT_UNIT
from nodebake.protocol.updates import ancestry

from ..host import generations
from ..host.files import write_atomic
from ..host.identity import identity
from ..host.question import ask
from ..host.system import System
from ..install import transient_unit
from ..install.checks import version_check
from ..install.store import generation_store
from ..status import cluster_objects
from ..update.bundle import Bundle
from ..update.machine import apply_bundle, new_machine
from .requirements import require_root

log = logging.getLogger(__name__)


def apply(sources: Sequence[Path], *, dry_run: bool) -> ExitCode:
    """Install node.tar from a folder, or the newest of some bundles. With `dry_run`, only print what that would do."""
    names = [str(source.absolute()) for source in sources]
    if len(sources) == 1 and sources[0].is_dir():
        check = [paths.FIRST_BOOT, "check", "--media", *names]
        install = [paths.FIRST_BOOT, "install", "--media", *names]
        return _install(check, partial(_change, install, "Installing node.tar on this machine"), dry_run=dry_run)
    for source in sources:
        if not source.is_file() or source.name == TARBALL:
            remedy = "Specify update bundles, or one directory that contains node.tar"
            raise UsageError(f"cannot read {source}: it is missing, or is not an update bundle", remedy)
    require_root()
    system = System()
    install = [paths.NODEBAKE, "install-bundle", *names]
    with apply_bundle.opened(system, sources) as bundles:
        change = partial(_install_bundle, system, install, bundles)
        return _install([*install, "--check"], change, dry_run=dry_run)


def _install_bundle(system: System, program: Sequence[str], bundles: Sequence[Bundle]) -> ExitCode:
    """Like _change(), but do not wait for the health of an etcd member without data: it may need `nodebake recover`."""
    before = generation_store.newest(system)

    def waits_for_etcd() -> bool:
        is_in_place = generation_store.newest(system) != before and not new_machine.is_changing(system)
        return is_in_place and bool(system.exists(paths.ETCD_ROSTER)) and not version_check.has_etcd_data(system)

    generation = bundles[0].manifest.generation
    if code := transient_unit.run_in_unit(system, program, f"Installing {generation}", detach_if=waits_for_etcd):
        return _exit_code(code)
    if identity(system).role == "control-plane":
        apply_bundle.share(bundles)
    print(f"The machine has the files of {generation}.")
    if waits_for_etcd():
        print("Its etcd member has no data yet. If no member has any, restore a backup: sudo nodebake recover FILE")
        return ExitCode.OK
    return _report_objects(system)


def _install(check: Sequence[str], change: Callable[[], ExitCode], *, dry_run: bool) -> ExitCode:
    """Make a change. For an adoption, show the plan with the command `check`, and ask for the ID."""
    if dry_run:
        return _exit_code(subprocess.run(check).returncode)
    code = change()
    if code != ExitCode.UNCONFIRMED_ADOPTION:
        return code
    subprocess.run(["systemctl", "stop", FIRST_BOOT_UNIT])  # it holds the lock for as long as the machine is unhealthy
    check_code = subprocess.run(check).returncode
    subprocess.run(["systemctl", "start", "--no-block", FIRST_BOOT_UNIT])
    if check_code:
        return _exit_code(check_code)
    try:
        write_atomic(Path(paths.TYPED_ID), ask(ancestry.PROMPT))
        return change()
    finally:
        Path(paths.TYPED_ID).unlink(missing_ok=True)


def rollback(*, force: bool) -> ExitCode:
    """Roll back to the previous payload. `force` skips the comparison of the versions."""
    options = ["--force"] if force else []
    return _change(
        [paths.NODEBAKE, "install", "--reason=rollback", *options],
        "Rolling back to the previous payload (Kubernetes software)",
    )


def _change(program: Sequence[str], title: str) -> ExitCode:
    """Run an installation in a systemd unit. Then wait for the controller's report about the cluster's objects."""
    system = System()
    code = transient_unit.run_in_unit(system, program, title)
    return _report_objects(system) if code == ExitCode.OK else _exit_code(code)


def _report_objects(system: System) -> ExitCode:
    applied = cluster_objects.wait_for_report(system)
    if applied.state:
        print(f"cluster objects: {applied.state}")
    for problem in applied.problems:
        log.error("%s", problem)
    for warning in applied.warnings:
        log.warning("%s", warning)
    return ExitCode.FAILURE if applied.problems else _offer_plan(system)


def _offer_plan(system: System) -> ExitCode:
    """Show the plan that makes this control plane's generation the target, once all control planes have it."""
    target = generations.record(system).target
    running = generations.running(system)
    if not (target and running and running.number > target.confirmed.number and system.exists(paths.INVENTORY)):
        return ExitCode.OK
    from ..update.command.main import unconfirmed_build  # needs `cryptography`, which only control planes have

    print(
        f"The objects and Helm releases of {running} wait for a plan."
        " Once all control planes have this generation, run: sudo nodebake update reapply"
    )
    with suppress(AgentError, OSError):
        if sys.stdin.isatty() and unconfirmed_build(system):
            subprocess.run([paths.NODEBAKE, "update", "reapply"])  # the machine has its files, whatever the answer is
    return ExitCode.OK


def _exit_code(code: int) -> ExitCode:
    return ExitCode(code) if code == ExitCode.OK or code in FIRST_BOOT_REASONS else ExitCode.FAILURE
