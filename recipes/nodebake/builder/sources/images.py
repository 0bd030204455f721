"""Obtain container images: pause, those of components, and the images that the cluster file lists."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

from nodebake.builder import addons
from nodebake.builder.model.cluster import Arch, Cluster, HelmChart, Source
from nodebake.builder.model.files import Fetched, File, Image, NamedImage, Origin
from nodebake.builder.sources import archive_images, folder_images, releases
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import Component, components_of
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.sources.http import known_hosts
from nodebake.builder.sources.http.http_client import NotServed, Unreachable
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.sources.oci import assemble, signatures
from nodebake.builder.sources.oci.pull import (
    NotAnImage,
    OtherPlatform,
    has_manifest,
    pull_artifact,
    pull_image,
    resolve_tag,
)
from nodebake.builder.util.errors import BakeError, BakeErrors
from nodebake.builder.util.progress import abbreviate
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.images.image_archive import Omission
from nodebake.protocol.images.image_names import containerd_name, containerd_names, near_misses, parse

OURS = "nodebake.local"  # registry name of the images that are built on the build host; no such registry exists
SECTION = "images"  # section of the lock file that holds the source of the pause image
TAGS = "tags"  # section of the lock file: image with its tag, or a chart's guess with its digest -> digest


def obtain(
    cluster: Cluster,
    arch: Arch,
    build_host: BuildHost,
    programs: Sequence[Fetched],
    of_charts: Mapping[str, Sequence[NamedImage]] = MappingProxyType({}),
) -> list[Image]:
    """Return all images for one architecture: Nodebake's own, then the images of the cluster file in their order.

    An image that only the nodes of another architecture can run is left out.

    Args:
        cluster: The cluster whose file lists the operator's images.
        arch: The architecture of the machines.
        build_host: Provides the cache and the download settings.
        programs: Files of components, each of which becomes an image.
        of_charts: NAMESPACE/NAME of a release -> its images. They are pulled unless `images` has them.

    Raises:
        BakeError: A download fails, or two different images have the same name. Also if an image archive is not usable.
    """
    images = [
        _pause(components_of(cluster)["pause"], arch, build_host, cluster),
        *(_with_program(arch, build_host, program) for program in programs),
    ]
    for addon in addons.enabled(cluster):
        images += [_with_shell(name, arch, build_host, cluster) for name in addon.shell_images]
    expected: set[str] = set()  # names that pods on this architecture may use
    provided: set[str] = set()  # names that are not pulled for charts
    omissions: list[Omission] = []
    sources: dict[tuple[str, str], str] = {}  # an image's reference and manifest -> its item of `images`
    for source in cluster.images:
        pools = dict(cluster.image_pools).get(source, ())
        if folder := dict(cluster.image_folders).get(source):
            listed: dict[str, Image | None] = {folder.name: folder_images.build(folder, arch, build_host)}
        elif Path(source).is_absolute():
            listed, omitted = _operators_archive(Path(source), arch, cluster, build_host)
            omissions += omitted
            provided.update(name for name in listed if not _may_complete_archive(name, build_host))
        else:
            listed = _listed_reference(source, arch, cluster, build_host, images)
            provided.update(containerd_names(source))
        sources |= {(image.reference, image.manifest.sha256): source for image in listed.values() if image}
        is_public = source in cluster.public_images
        images += [replace(image, pools=pools, is_public=is_public) for image in listed.values() if image]
        if arch in cluster.architectures_of(pools):
            expected.update(map(containerd_name, listed))
    _check_signed_names(images, cluster)
    _check_unique_names(images, sources, cluster)
    provided.update(name for image in images for name in containerd_names(image.reference))
    named = {image: chart for chart in cluster.helm_charts for image in of_charts.get(chart.title, ())}
    missing = {image: chart for image, chart in named.items() if not image.exemption and image.name not in provided}
    _check_archived_names(missing, provided, omissions)
    images += _images_of_charts(missing, arch, build_host, cluster.architectures_of(()), provided)
    if arch in cluster.node_architectures:
        expected.update(image.name for image in missing if not image.is_guess)
    for name in sorted(expected.difference(*(containerd_names(image.reference) for image in images))):
        text = f"the {arch} nodes cannot run {name}. Keep its pods off them with a nodeSelector for kubernetes.io/arch"
        build_host.progress.warn(BakeWarning(Kind.IMAGE_ARCHITECTURE, text, name))
    return list({(image.reference, image.pools, image.is_public): image for image in images}.values())


# -- Nodebake's own images ---------------------------------------------------------------------------------------------


def debian_requests(cluster: Cluster, arch: Arch) -> list[Request]:
    """Return the requests for the Debian packages from which images may be built."""
    needs_shell = any(addon.shell_images for addon in addons.enabled(cluster))
    names = ["catatonit", "busybox-static"] if needs_shell else ["catatonit"]
    return [Request.of([name], "only", arch) for name in names]


def build_image(
    name: str,
    reference: str,
    arch: Arch,
    files: Sequence[File],
    config: dict[str, Any],
    build_host: BuildHost,
    origin: Origin,
) -> Image:
    """Build an image with one layer. `config` is that of assemble.build_parts()."""
    cache = build_host.cache
    parts = assemble.build_parts([assemble.build_layer(files, cache)], arch, config, cache)
    return assemble.with_compressed_layers(assemble.from_parts(name, reference, arch, parts, origin), cache)


def _pause(component: Component, arch: Arch, build_host: BuildHost, cluster: Cluster) -> Image:
    """Return upstream's pause image. If no release host is reachable, build an image from Debian's catatonit.

    The choice is stored with the cluster. Later runs repeat it unless `doit source=` says otherwise.
    """
    key = f"{component.name} {arch}"
    remembered: Source | None = build_host.choices.get(SECTION, key)
    chosen = build_host.source or remembered
    if remembered and chosen != remembered:
        build_host.progress.note(f"{key}: the source changed from {remembered} to {chosen}")
    if chosen != "modules":
        reference = component.fill(str(component.release.image))
        try:
            parts = releases.pull(component, arch, build_host)
        except (Unreachable, NotServed) as error:
            releases.fall_back(error, component, chosen, build_host)
        else:
            build_host.choices.remember(SECTION, key, "release")
            origin = Origin(component.name, component.version, "release")
            image = assemble.from_parts(component.name, reference, arch, parts, origin)
            return assemble.with_compressed_layers(image, build_host.cache)
    program = packages.static_program("catatonit", "catatonit", arch, build_host, cluster)
    config = {"User": "65535:65535", "Entrypoint": ["/pause", "-P"], "WorkingDir": "/"}
    files = [File("/pause", source=program.path, mode=0o755)]
    reference = f"{OURS}/pause:{component.version}"
    image = build_image(component.name, reference, arch, files, config, build_host, program.origin)
    build_host.choices.remember(SECTION, key, "modules")  # the value of `doit source=` that repeats this choice
    return image


def _with_program(arch: Arch, build_host: BuildHost, program: Fetched) -> Image:
    """Build an image that runs a static program as an unprivileged user. The image contains no other program."""
    name = program.name
    version = program.origin.version
    config = {
        "User": "65532:65532",
        "Entrypoint": [f"/{name}"],
        "WorkingDir": "/",
    }
    files = [
        File(f"/{name}", source=program.path, mode=0o755),
        File("/etc/group", data=b"root:x:0:\nnonroot:x:65532:\n"),
        File("/etc/passwd", data=b"root:x:0:0:root:/:/none\nnonroot:x:65532:65532:nonroot:/:/none\n"),
    ]
    reference = f"{OURS}/{name}:v{version.removeprefix('v')}"
    return build_image(name, reference, arch, files, config, build_host, program.origin)


def _with_shell(name: str, arch: Arch, build_host: BuildHost, cluster: Cluster) -> Image:
    """Build an image with BusyBox's shell, which has mkdir and rm built in."""
    program = packages.static_program("busybox-static", "busybox", arch, build_host, cluster)
    files = [File("/bin/sh", source=program.path, mode=0o755)]
    # The tag has no version, because Debian's versions may differ between architectures.
    return build_image(name, f"{OURS}/{name}:1", arch, files, {}, build_host, program.origin)


# -- images from the cluster file --------------------------------------------------------------------------------------


def _check_unique_names(images: Sequence[Image], sources: Mapping[tuple[str, str], str], cluster: Cluster) -> None:
    by_name: dict[str, Image] = {}
    for image in images:
        for name in containerd_names(image.reference):
            first = by_name.setdefault(name, image)
            is_same = (first.digest or first.manifest.sha256) == (image.digest or image.manifest.sha256)
            if "@" not in name and not is_same:  # read_archive() has verified the names with a digest
                pair = [sources.get((item.reference, item.manifest.sha256), "Nodebake") for item in (first, image)]
                raise BakeError(
                    f"two different images have the name {name}: one from {pair[0]}, and one from {pair[1]}",
                    where=cluster.origin_of(pair[1]).where,
                    remedy="remove one of them from `images:`, or rename it",
                )


def _may_complete_archive(name: str, build_host: BuildHost) -> bool:
    """Return whether to pull a chart's image for the architectures that an archive with the same name lacks.

    The image must be pinned, because a private image's name may belong to someone else in a public registry.
    """
    digest = str(parse(name).digest or build_host.choices.get(TAGS, name) or "")
    if build_host.imported:  # an export has no part of an image that added no architecture
        return build_host.cache.find(digest.removeprefix("sha256:")) is not None
    return bool(digest)


def _check_archived_names(
    charts: Mapping[NamedImage, HelmChart], provided: Collection[str], omissions: Sequence[Omission]
) -> None:
    """Refuse to pull a chart's image that an archive was meant to provide: a stranger may own the name."""
    omitted = {omission.name: omission for omission in omissions}
    errors = []
    for image, chart in charts.items():
        problem = f"the machines would lack the image {image.name} of the release {chart.title} ({image.place})"
        podman_name = re.sub("^docker.io/(library/)?", "localhost/", image.name)
        if omission := omitted.get(image.name):
            remedy = omission.remedy or "Save the image again, or add its reference to images"
            errors.append(BakeError(f"{problem}: {omission.reason}", where=chart.where, remedy=remedy))
        elif podman_name != image.name and podman_name in provided and not image.is_guess:
            remedy = f"{similar_names_remedy(image.name, [podman_name])}. To pull {image.name}, add it to images"
            errors.append(BakeError(problem, where=chart.where, remedy=remedy))
    if errors:
        raise BakeErrors(errors)


def similar_names_remedy(name: str, provided: Collection[str]) -> str:
    """Return the remedy for a missing image if `images` has similar names, and otherwise ""."""
    similar = near_misses(name, [other for other in provided if parse(other).registry != OURS])
    if not similar:
        return ""
    remedy = f"images has {abbreviate(similar)}"
    if any(parse(other).registry == "localhost" for other in similar):
        remedy += " (Podman adds localhost/ to a name without a registry)"
    return f'{remedy}. Use that name, or rename an archive\'s image with {{image: PATH, name: "{name}"}}'


def _images_of_charts(
    charts: Mapping[NamedImage, HelmChart],
    arch: Arch,
    build_host: BuildHost,
    usable: Sequence[Arch] = (),
    provided: Collection[str] = (),
) -> list[Image]:
    """Pull images. Try all of them before failing, so that the operator learns at once what is missing."""
    images = []
    errors = []
    for (name, place, is_guess, _), chart in charts.items():
        try:
            known_hosts.require(parse(name).registry, build_host, chart.where)
            if image := _operators_reference(name, arch, build_host, () if is_guess else usable):
                images.append(image)
            if is_guess and (digest := parse(name).digest):
                LockEntry(build_host, TAGS, name).replace(digest)
        except BakeError as error:
            problem = f"cannot pull {name} for the release {chart.title} ({place}): {error.problem}"
            remedy = "Or add an archive of the image to images, or add its name to ignoreImages of the chart"
            hints = filter(None, [similar_names_remedy(name, provided), error.remedy])
            remedy = f"{'. Otherwise '.join(hints) or 'check the name'}. {remedy}"
            # A guess that was pulled once is an image, and an outage must not take it out of an update.
            is_proven = LockEntry(build_host, TAGS, name).claimed() and not isinstance(error, OtherPlatform)
            if is_guess and not is_proven:
                text = f"{chart.where}: {problem}. The machines will lack it. If they need it, {remedy}"
                warning = BakeWarning(Kind.POSSIBLE_IMAGE, text, name)
                # Another chart or architecture may have failed with other words.
                earlier = {entry.name: entry for entry in build_host.progress.warning_log.entries}
                build_host.progress.warn(earlier.get(warning.name, warning))
            else:
                errors.append(BakeError(problem, where=chart.where, remedy=remedy))
    if errors:
        raise BakeErrors(errors)
    return images


def _listed_reference(
    reference: str, arch: Arch, cluster: Cluster, build_host: BuildHost, earlier: Sequence[Image] = ()
) -> dict[str, Image | None]:
    """Pull an entry of `images` and its signatures. Return name -> image, or None for another architecture.

    If the image is missing or not signed, or none of its nodes can run it, the error has its line.
    """
    key = dict(cluster.image_keys).get(reference)
    usable = cluster.architectures_of(dict(cluster.image_pools).get(reference, ()))
    try:
        digest = _digest_of(reference, build_host)
        signed = signatures.obtain(reference, digest, key, build_host) if key else []  # before the digest is locked
        if any(old.reference == new.reference and old.digest != new.digest for new in signed for old in earlier):
            raise BakeError(  # the signatures of one digest share a tag
                f"cannot add {reference}: an earlier entry has the same repository and digest, but another signedBy",
                where=cluster.origin_of(reference).where,
                remedy=f"use the same key for all entries with the digest {digest}, or keep only one of them",
            )
        try:
            image = _operators_reference(reference, arch, build_host, usable, digest)
        except NotAnImage:
            image = assemble.from_artifact(reference, pull_artifact(reference, digest, build_host))
            _lock(reference, digest, build_host)
        return {reference: image, **{signature.reference: signature for signature in signed}}
    except (NotServed, OtherPlatform, signatures.NotSigned) as error:
        if isinstance(error, NotServed) and error.status != 404:
            raise
        where = cluster.origin_of(reference).where
        remedy = error.remedy or "correct the image's name, tag or digest"
        raise BakeError(f"{error.problem} ({error.where})", where=where, remedy=remedy) from error


def _check_signed_names(images: Sequence[Image], cluster: Cluster) -> None:
    """Refuse an archive with the tag of a signed entry, also for an architecture that the entry lacks."""
    unverified = {name for image in images if not image.digest for name in containerd_names(image.reference)}
    for reference, _ in cluster.image_keys:
        if names := [name for name in containerd_names(reference) if "@" not in name and name in unverified]:
            raise BakeError(
                f"cannot verify {reference}: an archive in images also has the name {min(names)}",
                where=cluster.origin_of(reference).where,
                remedy="remove that archive from images, or save the archive again without this image",
            )


def _digest_of(reference: str, build_host: BuildHost) -> str:
    """Return the digest to pull. The lock file pins the digest that a tag has at its first use."""
    name = parse(reference)
    entry = LockEntry(build_host, TAGS, str(name))
    digest = name.digest or entry.claimed()
    # The tag may have moved since it was locked, so only the repository can be checked.
    is_unverified = digest and not name.digest and not entry.verified()
    if is_unverified and not has_manifest(reference, str(digest), build_host):
        raise entry.refusal("names an image that this repository does not serve")
    return digest or resolve_tag(reference, build_host)


def _lock(reference: str, digest: str, build_host: BuildHost) -> None:
    name = parse(reference)
    if not name.digest:
        LockEntry(build_host, TAGS, str(name)).replace(digest)


def _operators_reference(
    reference: str, arch: Arch, build_host: BuildHost, usable: Sequence[Arch] = (), digest: str = ""
) -> Image | None:
    """Pull an image by a digest, by default that of _digest_of(), and lock the digest.

    Return None if the image lacks this architecture, but has one of those in `usable`.
    """
    name = parse(reference)
    digest = digest or _digest_of(reference, build_host)
    try:
        parts = pull_image(reference, digest, arch, build_host)
    except OtherPlatform as error:
        if not any(f"linux/{other}" in error.available for other in usable):
            raise
        parts = None
    _lock(reference, digest, build_host)
    if parts is None:
        return None
    origin = Origin(str(name._replace(digest="")), digest, "operator")
    image = replace(assemble.from_parts(reference, str(name), arch, parts, origin), digest=digest)
    return assemble.with_compressed_layers(image, build_host.cache)


def _operators_archive(
    path: Path, arch: Arch, cluster: Cluster, build_host: BuildHost
) -> tuple[dict[str, Image | None], list[Omission]]:
    """Return name -> image of an archive, or None for an image of another architecture. Warn of the omissions."""
    cache = build_host.cache
    images, omissions = archive_images.obtain(path, cluster, cache)
    for warning in archive_images.warnings(path, omissions):
        build_host.progress.warn(warning)
    listed = {
        image.name: assemble.with_compressed_layers(image, cache) if arch in image.platforms else None
        for image in images
    }
    return listed, omissions
