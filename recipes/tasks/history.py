"""Compare a build with the last build of the same cluster."""

from __future__ import annotations

import hashlib
from functools import cache

from recipes.checks import changes
from recipes.checks.changes import RestrictedValues
from recipes.tasks import inputs
from recipes.tasks.context import Build
from recipes.tasks.fingerprint import digest
from recipes.tasks.ownership import Generation
from recipes.util.statefile import StateFile


@cache
def generation(build: Build) -> int:
    """Return the generation of the data that control planes bring into the cluster: 1, 2 ...

    The number increases whenever this data changes. The secret store keeps the number, so it never decreases. Each
    round of a key rotation counts as a change.
    """
    return _changes(build) + build.secrets.keys.number


def _changes(build: Build) -> int:
    current = digest(
        {
            "code": build.code,
            "machines": inputs.machines(build),
            "admins": inputs.admins(build),
            "objects": inputs.extra_objects(build),
            "images": inputs.image_references(build),
        }
    )
    last = build.ownership.last()
    if last.digest == current:
        return last.number
    if build.generates:
        build.ownership.remember(Generation(last.number + 1, current))
    return last.number + 1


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
    current = changes.restricted_values(build.cluster, changes.versions(), build.secrets.serial_seed, last)
    if last:
        changes.check(build.cluster, last, current, _last_build(build).path)
    return current


def remember(build: Build) -> None:
    """Record what was built, for the next build to compare with."""
    if (current := check_changes(build)) is not None:
        record = {"of": _digest_of_inputs(build), **current._asdict()}
        _last_build(build).remember("last", "bake", record)


def _last_build(build: Build) -> StateFile:
    return StateFile(build.store_dir / "last-bake.json")


def _digest_of_inputs(build: Build) -> str:
    """Return a digest of everything that the operator writes, and of the code that reads it."""
    file = hashlib.sha256(build.cluster.file.read_bytes()).hexdigest()
    return digest({"code": build.code, "file": file, "objects": inputs.extra_objects(build)})
