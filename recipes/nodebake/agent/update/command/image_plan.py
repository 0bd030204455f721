"""Find the tags that get new content in an update or a rollback, and name the workloads that run them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.artifacts.payload import mount_point
from nodebake.protocol.images import image_catalog
from nodebake.protocol.images.image_catalog import Catalog
from nodebake.protocol.updates.rollout import NEXT_ASSIGNMENTS, Phase, Rollout

from ...host.system import System
from ...install.store import generation_store
from ...kube import masters
from ..coordinator import image_digests
from .objects import changed_namespaces

_HELM = "bin/helm"
_DIGITS = 16  # of a digest, because the rollout has to fit into a ConfigMap


class ImagePlan(NamedTuple):
    """Rollout.images, the text for the operator, and the namespaces in which other content may change data."""

    images: dict[str, list[str]]
    lines: list[str]
    namespaces: frozenset[str] = frozenset()


def create(system: System, phase: Phase, previous: Rollout | None) -> ImagePlan:
    """Compare the target's images with those that machines and pods may have. Raise ApiError or OSError.

    Args:
        phase: That of this control plane, after it has prepared the target. Its payload lists all baked images.
        previous: The last confirmed rollout.
    """
    if phase not in (*NEXT_ASSIGNMENTS, Phase.DONE):
        return ImagePlan(
            {}, ["warning: images are not compared, because this control plane does not get the target generation"]
        )
    installed = image_catalog.read(system.path(paths.CURRENT_PAYLOAD) / image_catalog.FILE)
    wanted = installed
    if phase == Phase.READY and (staged := generation_store.prepared(system)):
        wanted = image_catalog.read(system.path(mount_point(staged.payload.layers[-1])) / image_catalog.FILE)
    changed = _differing(wanted, installed)
    earlier = wanted.names.keys() & previous.images.keys() if previous else set()
    if previous and previous.provisional_generation:  # some machines may still have other content
        changed |= earlier
    suspects = changed | earlier | (wanted.names.keys() - installed.names.keys())
    for file in system.path(paths.GENERATIONS).glob(f"*/{generation_store.TREE}/{image_catalog.FILE}"):
        suspects |= _differing(wanted, image_catalog.read(file))
    if not suspects:
        return ImagePlan({}, [])
    images = {name: sorted(set(_digests(wanted, name, system.path(paths.BLOBS)))) for name in sorted(suspects)}
    with masters.connect(system) as api:
        outdated = image_digests.outdated_pods(api, images, changed)
        namespaces = frozenset(changed_namespaces.with_operated(api, {owner.namespace for owner in outdated}))
    changed.update(pod.image for pods in outdated.values() for pod in pods)
    lines = [f"new content under the same tag: {name}" for name in sorted(changed)]
    pulled = [name for name in sorted(changed) if wanted.blobs[wanted.names[name]].pools]
    for name in pulled:  # nothing imports it, so nothing replaces it
        lines.append(f"warning: nodes that have pulled {name} keep its old content, unless the pull policy is Always")
    for owner, pods in sorted(outdated.items()):
        verb = "pods are replaced" if owner.is_restartable else "keeps its old content until you replace it"
        if stuck := [pod for pod in pods if pod.image in pulled and pod.policy != "Always"]:
            verb = "keeps its old content until you change the tag or the pull policy"
        lines.append(f"{verb}: {owner} ({(stuck or pods)[0].image})")
    return ImagePlan({name: images[name] for name in sorted(changed)}, lines, namespaces)


def removes_helm(system: System) -> bool:
    """Return whether this control plane has Helm, and has prepared a payload without Helm."""
    staged = generation_store.prepared(system)
    if staged is None or not system.exists(f"{paths.CURRENT_PAYLOAD}/{_HELM}"):
        return False
    return not any(system.exists(f"{mount_point(layer)}/{_HELM}") for layer in staged.payload.layers)


def _differing(wanted: Catalog, other: Catalog) -> set[str]:
    return {name for name, digest in wanted.names.items() if other.names.get(name, digest) != digest}


def _digests(catalog: Catalog, name: str, store: Path) -> Iterator[str]:
    """Yield the digests by which containerd may know an image: those of its indexes, manifests and configurations."""
    remaining = [catalog.names[name], *catalog.pinned.get(name, ())[:1]]
    while remaining:
        digest = remaining.pop().removeprefix("sha256:")
        yield digest[:_DIGITS]
        if digest in catalog.blobs:  # an index also lists architectures that the cluster does not have
            with catalog.open(digest, store) as file:
                document = json.load(file)
            remaining += [entry["digest"] for entry in document.get("manifests", ())]
            if "config" in document:
                yield document["config"]["digest"].removeprefix("sha256:")[:_DIGITS]
