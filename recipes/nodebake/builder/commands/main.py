"""Implement the commands that run no tasks, such as `doit info`, and print the result of a build."""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from nodebake.builder.checks.objects import prerequisites
from nodebake.builder.commands import installed, report, sites
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.commands.diff import describe, preview_of
from nodebake.builder.commands.result import Result
from nodebake.builder.commands.validate import fetch, run_checks
from nodebake.builder.commands.verify import Verifier
from nodebake.builder.credentials import encryption, recipients, store
from nodebake.builder.credentials.profiles import admin_owner
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.site import earlier, handover, history, last_build, secret_files, stored_files
from nodebake.builder.site.context import Build
from nodebake.builder.sources.binaries import with_sources
from nodebake.builder.tasks import stops
from nodebake.builder.tasks.steps.admin import kubeconfigs
from nodebake.builder.util import atomic
from nodebake.builder.util.errors import BakeError, BakeErrors, printable, single_errors
from nodebake.builder.util.progress import warning_line
from nodebake.builder.util.warnings import WarningLog
from nodebake.protocol.updates.rotation import CA, KINDS


def info(build: Build, names: Sequence[str]) -> Result:
    """Describe the cluster, or the named machines, or all sites of a directory."""
    if command_line.directory:
        if names:
            raise sites.only_for_one("describe a machine", build)
        return installed.overview(command_line.directory)
    build = replace(build, generates=False)
    build.ownership.require_store()
    nodes = [build.cluster.node(name.removeprefix("node:")) for name in names]
    text = "\n".join(report.machine(build, node) for node in nodes) or report.cluster(build)
    state = installed.State.of(build)
    if not nodes and state.history.records:
        text += f"\n\n{state.details()}"
    return Result(text, report.document(build, nodes or build.cluster.nodes) | state.document())


def diff(build: Build, file: str | None) -> Result:
    """Describe what would change on the machines, since the last build or since another cluster file."""
    if not command_line.directory:
        return _diff(build, file)
    if file:
        raise sites.only_for_one("compare with another cluster file", build)
    results = sites.run_each(command_line.directory, lambda site: _diff(site, None))
    combined = sites.combine(results)
    is_changed = any(result.document.get("changed") for result in results.values())
    return replace(combined, document={"changed": is_changed, **combined.document})


def _diff(build: Build, file: str | None) -> Result:
    build = replace(build, generates=False)
    old_cluster = None
    if file:
        old_cluster = with_sources(earlier.read(build, Path(file)), build.host)
    result = describe(build, old_cluster)
    try:
        # The next step is often a commit, which takes the edit to the host of the rehearsal.
        if leaks := WarningLog(build.cluster.acknowledged_warnings, secret_files.warnings(build)).stops():
            raise BakeErrors(stops.as_errors(build.cluster, leaks))
        if not build.cluster.helm_charts:  # objects may depend on charts, which only a build and validate render
            prerequisites.check(build.cluster)
        stored_files.check(build)
        history.check_changes(build)
        history.check_returning(preview_of(build, build.cluster))
    except BakeError as error:
        return replace(result, errors=single_errors(error))
    return result


def validate(build: Build) -> Result:
    """Check the cluster file and the files that it names, without secrets. Only --fetch uses the network."""
    directory = command_line.directory
    return sites.combine(sites.run_each(directory, _validate)) if directory else _validate(build)


def _validate(build: Build) -> Result:
    if "fetch" in command_line.options:
        fetch(build)
    return run_checks(replace(build, generates=False))


def rekey(build: Build, names: Sequence[str]) -> None:
    """Generate new keys, tokens and dates for machines or administrators, or new keys for the whole cluster."""
    kinds = [kind for kind in KINDS if kind in names]
    words = [name.removeprefix("node:") for name in names if name not in kinds]
    owners = dict.fromkeys(_owner(build.cluster, word) for word in words)
    isos = [node.name for node in build.cluster.nodes if f"{node.name}.iso" in words and node.role != "worker"]
    if isos and kinds:
        raise BakeError(
            f"cannot replace shared keys together with {isos[0]}.iso: the machine could not decrypt the update bundle",
            remedy="follow recipes/docs/revoke-access.md",
        )
    build = replace(build, generates=False)
    before = build.secrets
    has_keys = {owner for owner, _ in before.leaf_keys}  # a new administrator has none yet
    for name in build.cluster.admins:
        if admin_owner(name) in has_keys and (CA in kinds or admin_owner(name) in owners):
            _keep_kubeconfigs(build, name)
    build.rekey(owners, kinds, isos)
    print(report.rekeyed(build, list(owners), before))


def _keep_kubeconfigs(build: Build, name: str) -> None:
    """Write an administrator's kubeconfigs before their keys are gone. The update starts with one of them."""
    build.paths.replaced.mkdir(mode=0o700, parents=True, exist_ok=True)
    for path, config in kubeconfigs(build, name).items():
        kept = build.paths.replaced / f"{path.stem}-{hashlib.sha256(config).hexdigest()[:12]}.conf"
        atomic.write(kept, config, mode=0o600)
        build.host.progress.note(f"Kept the old {path.name} as {kept}. doit clean deletes it.")


def _owner(cluster: Cluster, word: str) -> str:
    """Return the owner of the keys that a word refers to: a machine, its ISO, or an administrator (alice.conf)."""
    is_machine = any(node.name == word for node in cluster.nodes)
    name = word.removesuffix(".conf")
    if not is_machine and name in cluster.admins:
        return admin_owner(name)
    return cluster.node(word if is_machine else word.removesuffix(".iso")).name


def verify(build: Build, names: Sequence[str]) -> None:
    """Print a line for each intact artifact, and a summary for each intact directory.

    Raises:
        BakeErrors: With the errors of all other paths.
    """
    verifier = Verifier(replace(build, generates=False))
    errors = list[BakeError]()
    for name in names:
        check = verifier.verify_directory if Path(name).is_dir() else verifier.verify
        try:
            print(printable(f"{name}: {check(Path(name))}"), flush=True)
        except BakeError as error:
            errors += single_errors(error)
    if errors:
        raise BakeErrors(errors)


def encrypt(build: Build, arguments: Sequence[str]) -> None:
    """Encrypt the secret store with a passphrase, or for age recipients. A refusal changes no file."""
    if not arguments:
        build.key.check_secret()
    build.ownership.require_store()
    before = encryption.read_recipients(build.store_dir, build.key)
    after = recipients.choose(before, arguments, build.key, build.host.accepted)
    if build.ownership.cluster_id() or (build.store_dir / encryption.RECORD).exists():  # a new site has nothing to lose
        recipients.check_access(after, build.key, build.host.accepted)
    _renew_store(build)
    encryption.encrypt(build.store_dir, build.key, after.lines)
    print(f"Encrypted the secret store as {build.store_dir / encryption.ENCRYPTED}. No plaintext file is left there.")
    print("Artifacts (kubeconfigs, ISOs, tarballs) still contain secrets, and backups may contain the plaintext files.")
    _print_recipients(before, after)
    print("Commit the store together with the cluster file, its ID, history and lock file.")
    if (public := build.cluster.public_certificate) and public.key_file:
        print(f"{public.key_file} is not encrypted. After a build, the store has a copy: remove keyFile and that file.")
    for warning in secret_files.warnings(build):
        if not warning.matches(build.cluster.acknowledged_warnings):
            build.host.progress.note(warning_line(warning))  # warn() leaves stops to a build


def _print_recipients(before: recipients.Recipients, after: recipients.Recipients) -> None:
    print("These keys open the store:" if after.lines else "Only this passphrase opens the store. Save it.")
    for line in after.lines:
        print(f"  {line}{' (the site key)' if line == after.site else ''}")
    if removed := [line for line in before.lines if line not in after.lines]:
        print("These keys no longer open it, but still open the versions in git:")
        for line in removed:
            print(f"  {line}{' (the site key)' if line == before.site else ''}")
        if after.site:
            print(f"If their owners also have the site key, repeat the command with accept={recipients.NO_SITE_KEY}.")


def decrypt(build: Build) -> None:
    """Write the plain files of the secret store again."""
    _renew_store(build)
    encryption.decrypt(build.store_dir, build.key)
    print(f"Decrypted the secret store in {build.store_dir}.")
    print("Do not commit until you have run doit encrypt: the commit would delete the store from the repository.")


def _renew_store(build: Build) -> None:
    """Check the store, and give it a new revision. Otherwise a revert could bring back a removed recipient."""
    build.ownership.require_store()
    if secrets := store.renew_revision(build.store_dir, build.cluster, build.key, build.check_store):
        build.ownership.claim(secrets)
    else:
        build.ownership.check_new()


def finish(
    build: Build, selected: Sequence[str], task_values: Sequence[Mapping[str, str]], *, is_idle: bool = False
) -> None:
    """Write SHA256SUMS. Print what was built, and what to do next.

    Args:
        selected: Names of doit tasks, such as node, node:worker-3 or disk.
        task_values: The values of the tasks that ran or were up to date, see handover.checksums().
        is_idle: All machines and the report were up to date.
    """
    kinds = {task.partition(":")[0] for task in selected}
    if "lab" in selected or kinds & {"node", "disk"}:
        last_build.remember(build, _built_machines(build.cluster, selected))
    if build.new_key_file:  # the advice below must also be true after `doit admin`
        stored_files.keep(build)
    current = handover.parts_in(task_values)
    # An update may carry a revocation, so the ISOs that come with it must not stop it.
    handover.check_sizes(build, current, isos_must_fit="node" in kinds and "update" not in kinds)
    listed = handover.write(build, current) if current else {}
    if is_idle:
        print(report.up_to_date(build))
    else:
        _print_results(build, selected, current, listed)
    has_built_machines = not is_idle and kinds & {"node", "disk", "update"}
    if (build.new_key_file or has_built_machines) and not build.scratch and (advice := report.what_to_save(build)):
        print(advice)


def _print_results(build: Build, selected: Sequence[str], current: Collection[str], listed: Collection[str]) -> None:
    kinds = {task.partition(":")[0] for task in selected}
    for kind, summarize in (("node", report.summary), ("disk", report.disks)):
        if kind in kinds:
            nodes = [node for node in build.cluster.nodes if kind in selected or f"{kind}:{node.name}" in selected]
            print(summarize(build, nodes))
    if "update" in selected and "node" not in selected:
        print(report.disk_needs(build, build.cluster.nodes))
    if "update" in selected:
        print(report.update(build, next(path for path in build.paths.updates if f"updates/{path.name}" in current)))
    if kinds & {"node", "disk", "update"}:
        print(report.generation(build))
    if listed and "lab" not in selected:
        print(report.checksums(build, listed, is_update="update" in selected))


def _built_machines(cluster: Cluster, selected: Sequence[str]) -> Sequence[Node]:
    """Return the machines whose tarballs are up to date after these tasks."""
    tasks = set(selected)
    if tasks & {"node", "disk", "lab"}:
        return cluster.nodes
    return [node for node in cluster.nodes if {f"node:{node.name}", f"disk:{node.name}"} & tasks]
