"""Find the images that Kubernetes objects name, and check that the build has those of extraObjects."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from types import MappingProxyType
from typing import Any

from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.files import Image, NamedImage
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.sources.images import similar_names_remedy
from nodebake.builder.sources.oci.pull import USE_AN_IMAGE
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError, BakeErrors, Location
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from nodebake.protocol.images.image_names import containerd_name, containerd_names, is_valid, parse

_PART = r"[a-z0-9][a-z0-9._-]*"
_DIGEST = r"@sha256:[0-9a-f]{64}"
_REFERENCE = re.compile(
    rf"""
    (?: ^ | (?<![\w.-]) ([\w.-]+) ["']?\s*[=:]\s*["']? )  # the start of the text, or a name and = or :
    ( (?:[a-z0-9.-]+(?::\d+)?/)? {_PART}(?:/{_PART})*     # registry and repository
      (?: :\w[\w.-]*(?:{_DIGEST})? | {_DIGEST} ) )        # tag, digest or both
    (?(1) (?=["',\s]|$) | $ )                             # the end of the text, or of what follows the name
    """,
    re.VERBOSE,
)
_VERSION = re.compile(r"v?\d+\.\d|latest$")
_PREFIXED = re.compile(
    r"(?P<prefix>.*?)(?:[._-]?image)?[._-]?(?P<part>registry|repository|image|tag|digest|version)", re.IGNORECASE
)
_IMAGE_FIELD = re.compile(r"image[._-]?(name|ref|reference)?$|^related_image_", re.IGNORECASE)
_PLACEHOLDER = "auto"  # Istio's webhook replaces it with the image of the proxy
_VOLUME = "volumes.image"
_COMMENT = re.compile(r"^\s*#.*", re.MULTILINE)


def check(
    cluster: Cluster,
    images: Sequence[Image],
    ignored: tuple[str, ...] = (),
    of_charts: Mapping[str, Sequence[NamedImage]] = MappingProxyType({}),
) -> list[BakeWarning]:
    """Return a warning for each guess in extraObjects that the images lack.

    Args:
        ignored: Patterns in addition to each entry's ignoreImages.
        of_charts: NAMESPACE/NAME of a release -> its images.

    Raises:
        BakeErrors: extraObjects need a missing image, or a pod names an OCI artifact.
    """
    provided = provided_by(images)
    artifacts = provided_by([image for image in images if image.is_artifact])
    targets = "images, or to ignoreImages of this entry of extraObjects"
    errors: dict[str, BakeError] = {}
    warnings: dict[str, BakeWarning] = {}
    for chart in cluster.helm_charts:
        for image in of_charts.get(chart.title, ()):
            if image.name in artifacts and _is_unpacked(image):
                errors.setdefault(image.name, _not_an_image(image, chart.where))
    for manifest, file in operator_objects.read_with_files(cluster.extra_objects)[0]:
        for image in find([manifest.content], cluster, file.ignored_images + ignored):
            name, place, is_guess, exemption = image
            if name in artifacts and _is_unpacked(image):
                errors.setdefault(name, _not_an_image(image, manifest.where))
            if exemption or name in provided:
                continue
            similar = similar_names_remedy(name, provided)
            remedy = f"{similar}. Or add it to {targets}" if similar else f"Add it to {targets}"
            if is_guess:
                text = f"{manifest.where}: {name} may be an image that the machines lack ({place}). {remedy}"
                warnings.setdefault(name, BakeWarning(Kind.POSSIBLE_IMAGE, text, name))
            else:
                problem = f"the machines would lack the image {name} ({place})"
                errors.setdefault(name, BakeError(problem, where=manifest.where, remedy=remedy))
    if errors:
        raise BakeErrors(list(errors.values()))
    return list(warnings.values())


def _is_unpacked(image: NamedImage) -> bool:
    """Return whether containerd must unpack an image. Other fields of a custom resource may name any artifact."""
    return not image.is_guess or image.place.endswith(_VOLUME)


def _not_an_image(image: NamedImage, where: Location | str) -> BakeError:
    problem = f"cannot run or mount {image.name}: it is an OCI artifact, not a container image ({image.place})"
    return BakeError(problem, where=where, remedy=USE_AN_IMAGE)


def provided_by(images: Sequence[Image]) -> set[str]:
    """Return containerd's names by which pods can use these images."""
    provided = {name for image in images for name in containerd_names(image.reference)}
    provided |= {str(parse(image.reference)._replace(tag="", digest=image.digest)) for image in images if image.digest}
    return provided


def find(objects: Iterable[Object], cluster: Cluster, ignored: Sequence[str] = ()) -> list[NamedImage]:
    """Return each image of valid objects once, sorted by name. `ignored` has the patterns of ignoreImages."""
    images: dict[str, NamedImage] = {}
    for item in objects:
        is_custom = kinds.group_kind(item)[0] not in operator_objects.OWN_GROUPS  # such as a policy about containers
        for reference, path, is_in_pod in references(item):
            name = containerd_name(reference)
            is_guess = is_custom or not is_in_pod
            if is_guess and (name in images or not is_valid(name)):
                continue
            exemption = "machinesPull" if parse(reference).registry in cluster.pulled_registries else ""
            if any(fnmatchcase(text, pattern) for text in (name, reference) for pattern in ignored):
                exemption = "ignoreImages"
            field = ".".join(path).rpartition("template.spec.")[2]
            if name not in images or images[name].is_guess:
                images[name] = NamedImage(name, f"{kinds.title(item)}: {field}", is_guess, exemption)
    return sorted(images.values())


def references(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, tuple[str, ...], bool]]:
    """Yield each image reference in an object, its path, and whether it is that of a container or volume.

    A controller may start more images, whose references can be in any other field, argument or variable. Such a
    reference is either one text or split into several fields. A CustomResourceDefinition refers to no image.
    Secrets are not searched, because a guess is printed and sent to a registry.

    Args:
        value: An object, or any part of one, as parsed JSON.
        path: Names of the fields, and of the argument or variable, that lead to this value.
    """
    field = path[-1] if path else ""
    if isinstance(value, str):
        yield from ((reference, path, False) for reference in _in_text(value, field))
    elif isinstance(value, list):
        if field == "env":
            variables = (item for item in value if isinstance(item, Mapping))
            yield from _in_parts({str(item.get("name")): item.get("value") for item in variables}, path)
        for previous, item in zip(["", *value], value, strict=False):
            is_option = isinstance(previous, str) and re.fullmatch(r"-[\w.-]*image", previous, re.IGNORECASE)
            yield from references(item, (*path, previous) if is_option else path)  # ["--image", "app:1"]
    elif isinstance(value, Mapping) and value.get("kind") not in ("CustomResourceDefinition", "Secret"):
        rest = dict(value)
        if field in ("containers", "initContainers", "ephemeralContainers") and isinstance(value.get("image"), str):
            if (reference := rest.pop("image")) != _PLACEHOLDER:
                yield reference, (*path, "image"), True
        elif field == "volumes" and isinstance(image := value.get("image"), Mapping) and "reference" in image:
            yield str(rest.pop("image")["reference"]), (*path, "image"), True
        elif value.get("enabled") is not False:
            yield from _in_parts(value, path)
        for key, item in rest.items():
            yield from references(item, (*path, str(value["name"]) if key == "value" and "name" in value else key))


def _in_parts(fields: Mapping[str, Any], path: tuple[str, ...]) -> Iterator[tuple[str, tuple[str, ...], bool]]:
    """Yield the guesses that are split into fields. Their names may have a prefix, as scanner.tag has."""
    groups: dict[str, dict[str, Any]] = defaultdict(dict, {"": dict(fields)})
    for key, value in fields.items():
        if value and isinstance(value, str) and (match := _PREFIXED.fullmatch(key)):
            groups[match["prefix"]][match["part"].lower()] = value
    for prefix, parts in groups.items():
        place = (*path, prefix) if prefix else path
        for reference in _in_text(_joined(parts, place[-1] if place else ""), "image"):
            yield reference, place, False


def _joined(fields: Mapping[str, Any], parent: str) -> str:
    """Return the reference in fields such as {repository: nvcr.io/nvidia, image: driver, version: "1"}, or ""."""
    texts = {key: value for key, value in fields.items() if value and isinstance(value, str)}
    is_image = parent.lower().endswith("image")
    image = texts.get("image") or texts.get("baseImage") or (texts.get("name") if is_image else None)
    version = texts.get("version") if image or is_image else None  # charts have versions too
    tag = texts.get("digest") or texts.get("tag") or version
    name = "/".join(filter(None, (texts.get("registry"), texts.get("repository"), image)))
    if not tag or not name or ":" in name.rpartition("/")[2]:
        return ""
    return f"{name}@{tag}" if tag.startswith("sha256:") else f"{name}:{tag}"


def _in_text(text: str, field: str) -> Iterator[str]:
    """Yield the image references that are the whole text, or follow a name and "=" or ":" in it.

    Each has a tag or a digest. Unless the name is one for an image, the reference must also have a registry, and must
    not look like a label, taint or resource (example.com/gpu:1): these have neither a port, a second "/" nor a version.
    """
    for name, reference in _REFERENCE.findall(_COMMENT.sub("", text)):
        image = parse(reference)
        is_specific = "/" in image.repository or ":" in image.registry or image.digest or _VERSION.match(image.tag)
        if _IMAGE_FIELD.search(name or field) or (is_specific and reference.startswith(f"{image.registry}/")):
            yield reference
