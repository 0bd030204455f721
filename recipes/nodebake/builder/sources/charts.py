"""Obtain packaged Helm charts from files, chart repositories and OCI registries.

The lock file pins a downloaded chart at its first use, but only the cluster file says where a chart comes from.
Formats: https://helm.sh/docs/topics/chart_repository/ and https://helm.sh/docs/topics/registries/.
"""

import hashlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import urljoin

import yaml

from nodebake.builder.formats import helm
from nodebake.builder.model.cluster import OCI_SCHEME, HelmChart
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.http import known_hosts
from nodebake.builder.sources.http.download import fetch, fetch_unpinned
from nodebake.builder.sources.http.http_client import NotServed
from nodebake.builder.sources.lock_entry import LockEntry
from nodebake.builder.sources.oci import signatures
from nodebake.builder.sources.oci.pull import MALFORMED, registry_of, violation
from nodebake.builder.sources.oci.registry import Registry
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import untrusted
from nodebake.protocol.images.image_names import containerd_name, is_valid, parse

_SECTION: Final = "charts"  # of the lock file: source and version -> SHA-256 in hex
_LAYER: Final = "application/vnd.cncf.helm.chart.content.v1.tar+gzip"
_LARGEST_CHART: Final = 1 << 24  # bytes; far more than fits into the Secret in which Helm stores a release
_LARGEST_INDEX: Final = 1 << 28
_WITHOUT_INDEX: Final = "remove repo, and write chart: oci://REGISTRY/PATH/NAME"
_TEXT_LOADER: Final = getattr(yaml, "CBaseLoader", yaml.BaseLoader)  # reads every scalar as text


def pinned_digest(chart: HelmChart, build_host: BuildHost) -> str | None:
    """Return the SHA-256 (hex) of a chart's archive, or None if the chart was never downloaded for this cluster."""
    if chart.file:
        return hashlib.sha256(helm.archive(chart.file)).hexdigest()
    entry = LockEntry(build_host, _SECTION, chart.source)
    sha256: str | None = entry.claimed()
    if sha256 is not None and not re.fullmatch("[0-9a-f]{64}", str(sha256)):  # it becomes part of a path
        raise entry.refusal("is malformed")
    return sha256


def find(chart: HelmChart, build_host: BuildHost) -> Path | None:
    """Return a chart's archive or directory if no download is needed, otherwise None."""
    if chart.file:
        return chart.file
    sha256, *others = {entry.verified() for entry in _lock_entries(chart, build_host)}
    return build_host.cache.find(sha256) if sha256 and not others else None


def obtain(chart: HelmChart, build_host: BuildHost) -> Path:
    """Return a chart's archive or directory. Download and pin the archive if necessary.

    Raises:
        BakeError: The download fails or does not match the lock file, or the source lacks this chart or version.
            Also if the chart lacks the signature that signedBy requires.
    """
    if archive := find(chart, build_host):
        return archive
    try:
        return _download(chart, build_host)
    except (NotServed, signatures.NotSigned) as error:
        remedy = error.remedy or "check this entry's chart, repo and version. If you use a mirror, add the chart there"
        raise BakeError(f"{error.problem} ({error.where})", where=chart.where, remedy=remedy) from error


def _download(chart: HelmChart, build_host: BuildHost) -> Path:
    url = f"{chart.chart}:{chart.version}"
    sha256 = ""
    if chart.repo:
        url, sha256 = _look_up_in_index(chart, chart.repo, build_host)
    if url.startswith(OCI_SCHEME):
        archive = _pull(chart, url, sha256, build_host)
    else:
        sha256 = sha256 or hashlib.sha256(fetch_unpinned(url, build_host, limit=_LARGEST_CHART)).hexdigest()
        archive = fetch(url, f"sha256:{sha256}", build_host, limit=_LARGEST_CHART)
    for entry in _lock_entries(chart, build_host):
        entry.confirm(archive.name, "the chart's repository")
    return archive


def _lock_entries(chart: HelmChart, build_host: BuildHost) -> Iterator[LockEntry]:
    """Yield the entry that pins a chart, and the one that records its signer. A new key must not release the pin."""
    yield LockEntry(build_host, _SECTION, chart.source)
    if chart.signer:
        yield LockEntry(build_host, _SECTION, f"{chart.source} by {hashlib.sha256(chart.signer).hexdigest()}")


def _look_up_in_index(chart: HelmChart, repo: str, build_host: BuildHost) -> tuple[str, str]:
    """Return the URL of a chart, and its SHA-256 (hex) if the index has one."""
    index_url = f"{repo.rstrip('/')}/index.yaml"
    content = fetch_unpinned(index_url, build_host, title=index_url, limit=_LARGEST_INDEX)
    try:
        index: Any = yaml.load(content, Loader=_TEXT_LOADER)  # noqa: S506 - this loader creates no objects
        entries = {entry["version"].removeprefix("v"): entry for entry in index["entries"].get(chart.chart, ())}
        entry = entries.get(str(chart.version).removeprefix("v"))
        if entry is None:
            raise BakeError(
                f"cannot download the chart {chart.source}: the repository does not have it",
                where=chart.where,
                remedy=f"use one of its versions, such as {', '.join(list(entries)[:5])}"
                if entries
                else "correct the name of the chart, or repo",
            )
        url = urljoin(index_url, entry["urls"][0])
    except yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError:
        problem = f"cannot read {index_url}: it is not the index of a chart repository"
        raise BakeError(problem, where=chart.where, remedy="write the URL that `helm repo add` takes") from None
    if url.startswith(OCI_SCHEME) and ":" not in url.rpartition("/")[2]:
        url += f":{entry['version']}"
    is_reference = re.match(f"{OCI_SCHEME}[^/]*[.:][^/]*/", url) and is_valid(_reference(url))
    if not is_reference and not url.startswith(("https://", "http://")):
        problem = f"cannot download the chart {chart.source}: the repository refers to {url}"
        raise BakeError(problem, where=chart.where, remedy=_WITHOUT_INDEX)
    known_hosts.require(url.split("/")[2], build_host, chart.where, also=repo.split("/")[2])
    return url, str(entry.get("digest", "")).removeprefix("sha256:")


def _reference(url: str) -> str:
    return containerd_name(url.removeprefix(OCI_SCHEME).replace("+", "_"))  # a tag cannot contain "+"


def _pull(chart: HelmChart, url: str, sha256: str, build_host: BuildHost) -> Path:
    """Download a chart from a registry. Unless `sha256` is empty, it must match the archive or its manifest."""
    name = parse(_reference(url))
    registry = registry_of(_reference(url), build_host)
    if name.digest:
        content = registry.fetch("manifests", name.digest, untrusted.LARGEST_DOCUMENT).read_bytes()
    else:
        content = registry.fetch_tag(name.tag)
    try:
        [digest] = [layer["digest"] for layer in untrusted.document(content)["layers"] if layer["mediaType"] == _LAYER]
    except ValueError, LookupError, TypeError, AttributeError:
        problem = f"cannot use {chart.source}: it is not a Helm chart"
        raise BakeError(problem, where=chart.where, remedy="specify a chart uploaded with `helm push`") from None
    if sha256 not in ("", str(digest).removeprefix("sha256:"), hashlib.sha256(content).hexdigest()):
        problem = f"cannot use {chart.source}: {url} does not match the digest in the repository's index"
        raise BakeError(problem, where=chart.where, remedy=f"if you trust the registry, {_WITHOUT_INDEX}")
    if chart.signer:
        signatures.verify(str(name), f"sha256:{hashlib.sha256(content).hexdigest()}", chart.signer, build_host)
        _check_identity(chart, content, registry)
    return registry.fetch("blobs", str(digest), _LARGEST_CHART)


def _check_identity(chart: HelmChart, manifest: bytes, registry: Registry) -> None:
    """Refuse another chart or version. A signature covers no tag, so a registry could serve any chart of the signer."""
    try:
        config = registry.fetch("blobs", untrusted.document(manifest)["config"]["digest"], untrusted.LARGEST_DOCUMENT)
        metadata = untrusted.document(config.read_bytes())
        signed = f"{metadata['name']} {metadata['version'].removeprefix('v')}"
    except MALFORMED as error:
        raise violation(chart.source, error) from error
    if signed != f"{chart.chart.rpartition('/')[2]} {str(chart.version).removeprefix('v')}":
        raise BakeError(
            f"cannot verify {chart.source}: the registry serves the signed chart {signed!r} instead",
            where=chart.where,
            remedy="ask the registry's owner. The repository and tag must be those that `helm push` chooses",
        )
