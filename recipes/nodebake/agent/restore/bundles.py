"""Keep the cluster's update bundles at the backup target, as plain files that a machine from any ISO can fetch.

Each control plane writes CLUSTER/MACHINE/bundles/, with the bundles' blobs under their digests, and with an index.
Bundles are signed, and their secrets are encrypted. The index says which bundle the cluster runs, so its name has an
HMAC. The key is the machine's update key, because that is the only secret of an old ISO that no rotation replaces.
All functions raise AgentError or OSError.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import logging
import re
import tempfile
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.updates import update_round
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation_record import RECORD_FILE, GenerationRecord

from ..content.client import Client, local_client, parts_of
from ..content.index import FINISHED, OFFERED, PREVIOUS, STARTED, Entry, parse_entries
from ..etcd import backup_target
from ..etcd.backup_target import Target
from ..host import generations
from ..host.identity import identity
from ..host.system import System
from ..volumes import tar_stream

log = logging.getLogger(__name__)

REMEDY = f"Read {paths.RUNBOOK}/restore-the-cluster.md"
_ENTRIES = (PREVIOUS, STARTED, FINISHED)  # FINISHED is last, because machines begin to install when it appears
_INDEX = re.compile(r"([a-z0-9.-]+)/bundles/index-([0-9a-f]{64})\.json")
_MAX_INDEXES = 100
_CHECK_INTERVAL_S = 7 * 24 * 3600


class DamagedBlobError(AgentError):
    """The target has no intact copy of a part of the bundles."""


@dataclass(frozen=True)
class Index:
    """One control plane's description of the site.

    Attributes:
        installation: UID of the namespace kube-system.
        record: The generation record, without facts.
        entries: The entries of the content store that have the bundles.
        generation: Number of the generation in the entry FINISHED, or 0 if there is no such entry.
    """

    installation: str
    record: GenerationRecord
    entries: Mapping[str, Entry]
    generation: int

    @property
    def sizes(self) -> dict[str, int]:
        """Digest -> bytes, for all blobs."""
        return {digest: size for entry in self.entries.values() for digest, size in entry.blobs.items()}

    @property
    def rank(self) -> tuple[int, int]:
        """Greater for a later state of the site."""
        return self.record.target.sequence if self.record.target else 0, self.generation

    def to_json(self) -> str:
        """Serialize the index."""
        return json.dumps(vars(self) | {"record": self.record.to_json()}, sort_keys=True)

    @classmethod
    def parse(cls, text: str, writer: str = "a control plane") -> Index:
        """Parse the result of to_json(), or raise UnreadableRecord."""
        reader = _STORED_INDEX.at(f"the index that {writer} has saved at the backup target", _STORED_INDEX.remedy)
        stored = reader.parse(text)
        record = RECORD_FILE.at(f"the record in {reader.name}", reader.remedy).parse(stored.record)
        return cls(stored.installation, record, stored.entries, stored.generation)


class _StoredIndex(NamedTuple):
    installation: str
    record: str
    entries: Mapping[str, Entry]
    generation: int


_STORED_INDEX = Reader(
    _StoredIndex,
    "an index at the backup target",
    "Run the command on that control plane, installed from its newest ISO."
    " If that is impossible, move its directory `bundles` away at the target",
)


def upload(target: Target, installation: str, workspace: Path) -> None:
    """Upload the blobs that the target lacks, then the index, and only then delete what the index does not list."""
    system = target.system
    content = local_client(600)
    index = _describe(system, content, installation)
    folder = _folder(system)
    present = _sizes_at_target(target)
    if not index.entries and not all(name.startswith("index-") for name in present):
        raise AgentError("cannot upload the update bundles: this control plane has none, so the earlier ones stay")
    damaged = _find_damage_if_due(target)
    text = index.to_json()
    index_name = f"index-{_authenticate(system, text)}.json"
    wanted = index.sizes | {index_name: len(text)}
    file = workspace / "part"
    for name, size in wanted.items():
        if present.get(name) != size or name in damaged:
            file.unlink(missing_ok=True)
            missing_bytes = size - tar_stream.usable_bytes(workspace)
            if missing_bytes > 0:  # a model must not fill the disk of etcd
                problem = f"{workspace.parent} needs {missing_bytes / 1e6 + 1:.0f} MB more free space"
                raise AgentError(f"cannot upload the update bundles: {problem}")
            with file.open("wb") as part:
                part.writelines([text.encode()] if name == index_name else content.stream("GET", f"/blobs/{name}"))
            target.upload(file, f"{folder}/{name}")
    for name in sorted(present.keys() - wanted.keys(), key=lambda name: not name.startswith("index-")):
        target.delete([f"{folder}/{name}"])


def read_index(system: System) -> Index:
    """Return this control plane's verified index. Refuse if another control plane claims to know a later state."""
    node = identity(system).node
    indexes: list[tuple[str, Index]] = []
    with backup_target.attached(system) as target:
        names = list(filter(None, map(_INDEX.fullmatch, target.find("*/bundles/index-*.json"))))
        texts = {match: target.rclone("read from", "cat", target.path(match[0])) for match in names[:_MAX_INDEXES]}
    for match, text in texts.items():
        if match[1] != node or hmac.compare_digest(match[2], _authenticate(system, text)):
            indexes.append((match[1], Index.parse(text, match[1])))  # an unreadable index may have the latest state
    if not indexes:
        raise AgentError(
            f"cannot restore the site: the backup target has no intact index that the key of {node} has signed",
            f"Check that the target is this cluster's, and that {node} is installed from its newest ISO. {REMEDY}",
        )
    writer, newest = max(indexes, key=lambda pair: (pair[1].rank, pair[0] == node))
    if writer != node:
        raise AgentError(
            f"cannot restore the site on {node}: {writer} has saved a later state, which only {writer} can verify",
            f"Run the command on {writer}. If that is impossible, move its directory `bundles` away at the target",
        )
    return newest


def download(system: System, content: Client, index: Index) -> None:
    """Put the blobs into the content store, which compares them with their digests."""
    stored = content.stored_blobs()
    missing = {digest: size for digest, size in index.sizes.items() if digest not in stored}
    if not missing:
        return
    log.info("downloading the update bundles (%.0f MB)", sum(missing.values()) / 1e6)
    content.call("POST", "/room", missing)
    with (
        backup_target.attached(system) as target,
        tempfile.TemporaryDirectory(dir=system.path(paths.UPDATE_FOLDER)) as temporary,
    ):
        present = _sizes_at_target(target)
        for digest, size in missing.items():
            file = Path(temporary, digest)
            if present.get(digest) == size:
                target.download(f"{_folder(system)}/{digest}", file)
            if not file.exists() or _digest_of(file) != digest:
                raise DamagedBlobError(
                    f"cannot download the update bundles: bundles/{digest} is missing or damaged at the backup target",
                    "Nothing was changed. Run the command on another control plane, which has its own copy."
                    f" Or install the control planes from the ISOs of generation {index.generation}",
                )
            with file.open("rb") as blob:
                content.send("PUT", f"/blobs/{digest}", parts_of(blob))
            file.unlink()


def publish(content: Client, index: Index, kept: Collection[str] = ()) -> None:
    """Offer the downloaded bundles to all machines, but leave the entries with the names in `kept` alone."""
    entries = {name: index.entries[name] for name in _ENTRIES if name in index.entries}
    if STARTED in entries:  # without OFFERED, no control plane would coordinate a rollout
        entries = {OFFERED: entries[STARTED], **entries}
    for name, entry in entries.items():
        if name not in kept:
            content.call("PUT", f"/entries/{name}", [entry.top, *entry.blobs])


def _find_damage_if_due(target: Target) -> set[str]:
    """Return the blobs at the target that differ from their digests. A week after a clean result, read them again."""
    marker = f"{_folder(target.system)}-checked"  # at the target, because each of two disks needs its own checks
    checked = target.read(marker)
    if re.fullmatch("[0-9]{1,12}", checked) and abs(time.time() - int(checked)) < _CHECK_INTERVAL_S:
        return set()
    selection = f"--include=/{identity(target.system).cluster}/{_folder(target.system)}/*"  # which may be missing
    listing = target.rclone("read from", "hashsum", "sha256", "--download", selection, "target:")
    digests = re.findall(r"^(\w+) +.*/([0-9a-f]{64})$", listing, re.MULTILINE)
    damaged = {name for digest, name in digests if digest != name}
    if damaged:
        log.warning("replacing %d damaged files of the update bundles. Check the backup target's disk", len(damaged))
    elif digests:
        target.write(marker, f"{time.time():.0f}")
    return damaged


def _describe(system: System, content: Client, installation: str) -> Index:
    stored = parse_entries(content.send("GET", "/entries"))
    entries = {name: stored[name] for name in _ENTRIES if name in stored and stored[name].top}
    generation = 0
    if FINISHED in entries:
        generation = update_round.parse(content.send("GET", f"/blobs/{entries[FINISHED].top}")).generation.number
    generations.check(system)  # an index without the record would replace the intact index
    record = generations.record(system)
    head = Head(record.newest.lineage) if record.newest else None
    return Index(installation, GenerationRecord(head, record.target, record.finished), entries, generation)


def _folder(system: System) -> str:
    return f"{identity(system).node}/bundles"


def _sizes_at_target(target: Target) -> dict[str, int]:
    """Return name -> bytes for the files in this machine's directory."""
    sizes = {Path(path).name: size for path, size in target.sizes(f"{_folder(target.system)}/*").items()}
    return {name: size for name, size in sizes.items() if re.fullmatch(r"[\w.-]+", name)}


def _authenticate(system: System, text: str) -> str:
    key = system.path(paths.UPDATE_KEY).read_bytes()
    return hmac.new(key, f"index of the backup target\n{text}".encode(), "sha256").hexdigest()


def _digest_of(file: Path) -> str:
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()
