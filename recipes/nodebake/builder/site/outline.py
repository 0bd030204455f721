"""Describe a machine's software without building it, so that `doit diff` can compare it.

An outline has the payload's files that machines copy to their disks, and the versions of components and images. For a
part that only a build reveals, it has a digest of that part's inputs. The part changes only if this digest does.
"""

import hashlib
import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from nodebake.builder import addons
from nodebake.builder.artifacts import charts, layers, manual, payload, program_digests
from nodebake.builder.artifacts.operating_system import image as system_image
from nodebake.builder.formats import helm
from nodebake.builder.model.cluster import Arch, Cluster, Role
from nodebake.builder.model.files import File
from nodebake.builder.render import kinds, overlays
from nodebake.builder.site import inputs
from nodebake.builder.site.context import Build
from nodebake.builder.site.fingerprint import digest
from nodebake.builder.sources import archive_images, binaries, folder_images, images
from nodebake.builder.sources.charts import pinned_digest
from nodebake.builder.sources.components import Component, used_components
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.sources.oci.signatures import key_id
from nodebake.builder.util.hashing import sha256_of
from nodebake.protocol import paths
from nodebake.protocol.images.image_names import parse
from nodebake.protocol.machine import restarts
from nodebake.protocol.machine.restarts import Content

Listing = dict[str, Content]  # path or object -> text or digest, or name of an ingredient -> its version
OBJECT = "object "  # in a Listing, precedes the title of a Kubernetes object
RELEASE = f"{OBJECT}Helm release "  # precedes NAMESPACE/NAME
UNBUILT = "? "  # precedes the name of a part that only a build reveals
SYSTEM = "operating system"  # begins the names of that image's parts
IMAGE = "image "  # precedes an entry of `images`
_OBJECT_FILES = ("/etc/nodebake/objects/00-rights.yaml", "/etc/nodebake/objects/10-cluster.yaml")


def outline(
    build: Build, role: Role, arch: Arch, left_out: Iterable[str] = (), *, debian_updates: bool = False
) -> Listing:
    """Return what a payload and its operating system are made of, with Debian's locked versions or with its updates.

    Args:
        left_out: The result of left_out_modules() for this architecture.
    """
    cluster = build.cluster

    def debian(requests: Iterable[Request]) -> object:
        return debian_updates or [(request.key, request.entry(build.host).claimed()) for request in requests]

    files = overlays.payload(cluster, role)
    files += [*payload.wanted_links(files), *manual.files()]
    packages = overlays.packages(cluster, role)
    runtime = layers.debian_digest(
        digest({"paths": packages, "versions": debian([Request.of(packages, "whole", arch)])})
    )
    tools = Request.of(layers.TOOLS, "whole", native_arch() or arch)
    known = {f"package {name}": "" for name in packages}
    unbuilt: dict[str, object] = {
        "output of Nodebake's changed code": (build.code, sha256_of(binaries.PINS)),
        "Debian's packages": (runtime, debian([tools, *images.debian_requests(cluster, arch)])),
    }
    programs = []
    for name, component in used_components(cluster).items():
        if _is_in_payload(component, cluster, role):
            identity = _identity(build, component, arch)
            known[name] = component.version
            unbuilt[f"binaries of {name}"] = identity
            folder = f"{paths.CURRENT_PAYLOAD}/{component.install}"
            programs += [File(f"{folder}/{program}", sha256=identity) for program in component.files]
    if role in ("control-plane", "worker"):
        for name, version in _images(build, role):  # archives in different folders may have the same name
            known[name] = f"{known.get(name, '')} {version}".lstrip()
        unbuilt["images of helmCharts"] = chart_inputs(build)
    if role == "control-plane":
        known["architectures"] = " ".join(cluster.node_architectures)  # the image catalog lists them
        if cluster.helm_charts:
            unbuilt["objects in crds/ of helmCharts"] = _crd_inputs(build)
    if cluster.has_os_image:
        known[SYSTEM] = system_image.definition_digest(cluster, arch)[:12]
        if cluster.kernel != "standard":
            known[f"{SYSTEM}: {cluster.kernel} kernel"] = ""
        known |= {f"{SYSTEM}: package {name}": "" for name in cluster.extra_packages}
        known |= {f"{SYSTEM}: package {package}": "" for package in cluster.local_packages if package.suits(arch)}
        known |= {f"{SYSTEM}: module {name}": "" for name in system_image.requested_modules(cluster, arch, left_out)}
        unbuilt[f"{SYSTEM}: Debian's packages"] = debian(system_image.debian_requests(cluster, arch))
    known |= {UNBUILT + name: digest({"inputs": value}) for name, value in unbuilt.items()}
    agent = digest({file.path: file for file in files if file.path.startswith((restarts.AGENT, paths.RUNBOOK))})
    files.append(program_digests.file([*files, *programs], agent=agent, debian=runtime))
    return {name: Content(text) for name, text in known.items()} | listing_of(files)


def chart_inputs(build: Build) -> str:
    """Return a keyed digest of everything that decides which images the charts need. Empty without charts."""
    cluster = build.cluster
    if not cluster.helm_charts:
        return ""
    values = {
        "archives": [pinned_digest(chart, build.host) for chart in cluster.helm_charts],
        "values": [(chart.title, helm.values(chart), chart.ignored_images) for chart in cluster.helm_charts],
        "skipCrds": [chart.skipped_crds for chart in cluster.helm_charts],
        "helm": dict(cluster.versions).get(addons.HELM),
        "served kinds": (cluster.kubernetes_version, addons.unused_components(cluster), inputs.extra_objects(build)),
        "registries": cluster.pulled_registries,
        "tags": build.host.choices.section(images.TAGS),
    }
    return inputs.keyed_digest(build, values)


def _crd_inputs(build: Build) -> str:
    """Return a keyed digest of everything that decides which objects of the charts' crds/ are applied."""
    values = {
        chart.title: (pinned_digest(chart, build.host), helm.values(chart), chart.skipped_crds)
        for chart in build.cluster.helm_charts
    }
    return inputs.keyed_digest(build, values)


def listing_of(files: Iterable[File]) -> Listing:
    """Return path -> content. The agent and the manual are large and configure no unit, so they have digests.

    Kubernetes objects are listed one by one, with digests, in place of their files.
    """
    listing = {}
    for file in files:
        data = file.data or b""
        if file.path in (paths.GENERATION, paths.FACTS):  # they only describe the other files
            continue
        if file.path.startswith((restarts.AGENT, paths.RUNBOOK)):
            listing[file.path] = Content(hashlib.sha256(data).hexdigest())
        elif file.path in _OBJECT_FILES:
            listing |= {OBJECT + kinds.title(item): Content(digest(item)) for item in json.loads(data)["items"]}
        elif file.path == charts.RELEASES:
            listing |= {RELEASE + title: Content(entry["digest"]) for title, entry in json.loads(data).items()}
        elif not file.path.startswith(f"{paths.CHARTS}/"):  # the digest of a release covers its archive
            text = sys.intern(file.link or data.decode("latin-1"))  # most texts are on all machines
            listing[file.path] = Content(text, "link" if file.link else f"{file.mode:o} {file.owner}")
    return listing


def _identity(build: Build, component: Component, arch: Arch) -> str:
    """Return a digest that changes with the binaries of a component."""
    entry = binaries.lock_entry(component, arch, build.host)
    locked = entry.claimed() or build.host.choices.get(images.SECTION, f"{component.name} {arch}")
    source = binaries.source_of(component, arch, build.host)
    return digest({"version": component.version, "locked": locked, "source": source})


def _images(build: Build, role: Role) -> Iterator[tuple[str, str]]:
    """Yield the name and the abbreviated digest of each of the operator's images that a role gets."""
    limited = dict(build.cluster.image_pools)
    for image in build.cluster.images:
        if role == "worker" and image in limited:
            continue
        pools = "".join(f" for {pool}" for pool in limited.get(image, ()))
        if role == "control-plane" and image in build.cluster.public_images:
            pools += " for anybody"
        if role == "control-plane" and (key := dict(build.cluster.image_keys).get(image)):
            yield f"signature of {parse(image)}", f"by {key_id(key)}"
        if folder := dict(build.cluster.image_folders).get(image):
            yield f"{IMAGE}{folder.name}{pools}", folder_images.digest_of(folder, build.host)[:12]
        elif image.startswith("/"):  # an archive
            content = archive_images.digest_of(Path(image), build.cluster, build.host.cache)
            yield f"{IMAGE}archive {Path(image).name}{pools}", content[:12]
        elif locked := parse(image).digest or build.host.choices.get(images.TAGS, str(parse(image))):
            yield f"{IMAGE}{parse(image)}{pools}", str(locked).removeprefix("sha256:")[:12]
        else:
            yield f"{IMAGE}{parse(image)}{pools}", "not locked"
            yield f"{UNBUILT}digest of {image}", ""


def _is_in_payload(component: Component, cluster: Cluster, role: Role) -> bool:
    if component.install == "bin":
        return any(file in payload.programs(cluster, role) for file in component.files)
    return any(addons.needs_image(role, file) for file in component.files or [component.name])
