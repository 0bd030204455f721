"""Compare a build with the last build of the same cluster."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import cache

from recipes.agent.protocol.generation import Generation
from recipes.artifacts import payload
from recipes.checks import changes
from recipes.checks.changes import RestrictedValues
from recipes.model.cluster import Arch, Role
from recipes.tasks import inputs
from recipes.tasks.context import Build
from recipes.util.locks import locked
from recipes.util.statefile import StateFile


@cache
def generation(build: Build) -> Generation:
    """Return the generation of this build. All payloads and operating systems must be built before.

    A new state takes one number for each round that its keys have had, because a bundle may contain all these rounds.
    The last of these numbers belongs to the newest keys.
    """
    state = inputs.desired_state(build)
    rounds = build.newest_secrets.keys.number
    with locked(build.paths.folder / ".generation.lock"):  # machines are built in several processes
        newest = build.ownership.last()
        if newest.digest != state or (build.after and newest.number - rounds <= build.after):
            used = max(build.ownership.highest_possible_number(build.now), build.after)
            newest = Generation(used + 1 + rounds, state)
            if build.generates:
                build.ownership.remember(newest)
    return Generation(newest.number - rounds + build.secrets.keys.number, state)


@cache
def check_changes(build: Build) -> RestrictedValues | None:
    """Check this build against the last one. Return its properties that a running cluster restricts, such as subnets.

    Return None if the cluster file and the operator's manifests have not changed since the last build.

    Raises:
        BakeErrors: For changes that a running cluster cannot take.
    """
    last = _last_build(build).get("last", "bake")
    if last and last["of"] == _digest_of_inputs(build):
        return None
    current = changes.restricted_values(build.cluster, build.secrets.serial_seed, last)
    if last:
        changes.check(build.cluster, last, current, _last_build(build).path)
    return current


def check_changes_without_secrets(build: Build) -> None:
    """Check as check_changes() does, except for objects: the digests of their immutable fields need a secret key.

    Raises:
        BakeErrors: For changes that a running cluster cannot take.
    """
    if last := _last_build(build).get("last", "bake"):
        current = changes.restricted_values(build.cluster, b"", None)
        changes.check(build.cluster, last, current._replace(objects={}), _last_build(build).path)


def remember(build: Build) -> None:
    """Record what was built, for the next build to compare with."""
    if (current := check_changes(build)) is not None:
        record = {"of": _digest_of_inputs(build), **current._asdict()}
        _last_build(build).remember("last", "bake", record)
    payloads = first_payloads(build) or _built_payloads(build, build.cluster.payloads)
    _last_build(build).remember("first", "payloads", payloads)


def first_payloads(build: Build) -> dict[str, str]:
    """Return "ROLE-ARCH" -> digest of the first payload that was built. Machines have it from their ISOs.

    The same holds for the first operating system, which is listed as "os-ARCH" -> version.

    The result is empty until a build has finished. If a role is added later and has thin media, its payload is not
    listed: its machines download the payload from the control planes, which get it from an update.
    """
    recorded = _last_build(build).get("first", "payloads")
    if not recorded:
        return {}
    thin = {(node.role, node.arch) for node in build.cluster.fetching}
    return _built_payloads(build, set(build.cluster.payloads) - thin) | dict(recorded)


def _built_payloads(build: Build, kinds: Iterable[tuple[Role, Arch]]) -> dict[str, str]:
    images = [build.paths.payload(*kind) for kind in kinds]
    digests = {image.stem: payload.read_record(image, "sha256")[0] for image in images if image.exists()}
    return digests | inputs.os_versions(build)


def _last_build(build: Build) -> StateFile:
    return StateFile(build.store_dir / "last-bake.json")


def _digest_of_inputs(build: Build) -> str:
    """Return a digest of everything that the operator writes, and of the code that reads it.

    The digest is keyed, because it is committed and depends on Secrets. Otherwise a weak password could be guessed.
    """
    file = hashlib.sha256(build.cluster.file.read_bytes()).hexdigest()
    return inputs.keyed_digest(build, {"code": build.code, "file": file, "objects": inputs.extra_objects(build)})
