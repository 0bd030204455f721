"""Read and change the newest trusted record of a release (Helm v4.3, pkg/storage/driver/util.go)."""

from __future__ import annotations

import base64
import json
import re
import zlib
from collections.abc import Collection, Iterator

from nodebake.protocol.types import Json

from ...kube.client import MERGE, METADATA, Api
from ..inventory_configmap import pack, unpack
from ..object_record import possible_titles
from .records import HelmError, ReleaseRecords

_METADATA_BLOCK = re.compile(r"^metadata:\s*\n(( +).*\n(?:[ #].*\n|\n)*)", re.MULTILINE)


class LastRevision:
    """The manifest and the hooks of the release NAMESPACE/NAME. Both are empty if the release is not installed.

    The agent has no YAML parser. So mentions() may find too much, and objects() may find too little.

    Raises:
        AgentError: The API server refuses a request, or the record is damaged.
        OSError: The API server does not answer.
    """

    def __init__(self, api: Api, release: str) -> None:
        self._namespace, name = release.split("/")
        records = ReleaseRecords(api, self._namespace, name)
        self._api = api
        self._content: Json = {}
        if revisions := records.trusted():
            self._path = f"{records.path}/{revisions[-1]['name']}"
            secret = api.call("GET", self._path)
            try:
                self._content = json.loads(unpack(base64.b64decode(secret["data"]["release"]).decode()))
            except (ValueError, LookupError, TypeError, zlib.error):
                raise HelmError("Helm's record of the release is damaged") from None
        self._documents = self._content.get("manifest", "").split("\n---")
        self._words = [{self._namespace, *_words(document)} for document in self._documents]

    def delete_hooks(self) -> list[str]:
        """Return kind and name of the hooks that run when the release is uninstalled. They can delete anything."""
        hooks = self._content.get("hooks", ())
        events = {"pre-delete", "post-delete"}
        return [f"{hook['kind']} {hook['name']}" for hook in hooks if events.intersection(hook["events"])]

    def mentions(self, title: str) -> bool:
        """Return whether one document has the kind, namespace and name of a title, or a single word."""
        wanted = _title_words(title)
        return any(wanted <= words for words in self._words)

    def objects(self) -> Iterator[Json]:
        """Yield the identity of each object in YAML's block style, unless its template asks Helm to keep it."""
        for document in self._documents:
            if "helm.sh/resource-policy" not in document and (item := self._identify(document)):
                yield item

    def leave_out(self, titles: Collection[str]) -> None:
        """Store the manifest without each document that may be one of these objects, so that Helm forgets them."""
        wanted = list(map(_title_words, titles))
        remaining = []
        for document, words in zip(self._documents, self._words, strict=True):
            if item := self._identify(document):
                is_left_out = any(title in titles for title in possible_titles(item))
            else:
                is_left_out = any(map(words.issuperset, wanted))
            if not is_left_out:
                remaining.append(document)
        if remaining != self._documents:
            content = {**self._content, "manifest": "\n---".join(remaining)}
            patch = {"stringData": {"release": pack(json.dumps(content).encode())}}
            self._api.call("PATCH", self._path, patch, kind=MERGE, accept=METADATA)

    def _identify(self, document: str) -> Json | None:
        block = _METADATA_BLOCK.search(f"{document}\n")
        if block is None or "\nitems:" in document:
            return None
        item = {key: _scalar(document, key) for key in ("apiVersion", "kind")}
        metadata = {key: _scalar(block[1], f"{block[2]}{key}") for key in ("name", "namespace")}
        if not re.search(rf"""^{block[2]}(["']?namespace|<<)""", block[1], re.MULTILINE):
            metadata["namespace"] = self._namespace
        return {**item, "metadata": metadata} if all((*item.values(), *metadata.values())) else None


def _title_words(title: str) -> set[str]:
    kind, _, location = title.partition(" ")
    return _words(f"{kind.partition('.')[0]} {location}")


def _words(text: str) -> set[str]:
    return set(re.findall(r"[\w.-]+", text))


def _scalar(text: str, key: str) -> str:
    match = re.search(rf"""^{key}: +["']?([\w./:-]+)["']?\s*(#.*)?$""", text, re.MULTILINE)
    return match[1] if match else ""
