"""The manifest of an update bundle: the signed list of what each machine must run.

A manifest has a line with its signature (ECDSA with SHA-256, DER, base64), a line that names the format, and JSON.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import NamedTuple

from .generation import Generation, Lineage
from .rotation import Keys, RotationStep

MEMBER_NAME = "nodebake-update"  # of the manifest in the bundle's tar archive
MAX_BYTES = 16 << 20  # of a signed manifest
FORMAT_LINE = b"Nodebake update 5\n"  # signed too, so that nothing else with this key's signature is a manifest


class Target(NamedTuple):
    """The artifact that one machine must run. Digests are SHA-256 in hex.

    Attributes:
        role: The machine's role.
        arch: The machine's processor architecture.
        address: The machine's IP address.
        node_files: Digest of the packed node files.
        tarball: Digest of the tarball that contains the node files.
        payload: Digest of the payload.
        release: Name of the payload.
        offset: Start of the encrypted tarball in the blob UpdateRound.tarballs_blob, in bytes.
        size: Size of the encrypted tarball in bytes.
        token_digest: Digest of the token with which the machine reports. Empty for workers.
    """

    role: str
    arch: str
    address: str
    node_files: str
    tarball: str
    payload: str
    release: str
    offset: int
    size: int
    token_digest: str


class OsTarget(NamedTuple):
    """The operating system that the machines of one architecture must run, unless they have their own Linux.

    Attributes:
        version: The content of os_image.VERSION_FILE.
        files: Name -> SHA-256 in hex, for os_image.SLOT_FILES.
    """

    version: str
    files: Mapping[str, str]


@dataclass(frozen=True)
class UpdateRound:
    """One round of an update. Digests are SHA-256 in hex.

    Attributes:
        lineage: The generation of the desired state in this round, with its ancestors.
        versions: Name of a component or of a fixed setting -> value. See versions.py.
        keys: State of the shared keys in the node files.
        earlier_rounds: Digests of the manifests of the earlier rounds, which are blobs. Only the last round has them.
        tarballs_blob: Digest of the blob with the encrypted tarballs of all machines.
        sizes: Digest -> bytes, for all blobs and payloads.
        included: Digests of the blobs in the bundle, in their order. Earlier bundles have delivered the others.
        machines: Machine name -> artifact.
        operating_systems: Architecture -> operating system. Empty if the cluster has no image.
        base: Number of the generation from which on the bundle works.
    """

    lineage: Lineage
    versions: Mapping[str, str]
    keys: Keys
    earlier_rounds: list[str]
    tarballs_blob: str
    sizes: Mapping[str, int]
    included: list[str]
    machines: Mapping[str, Target]
    operating_systems: Mapping[str, OsTarget] = field(default_factory=dict)
    base: int = 0

    @property
    def generation(self) -> Generation:
        """The generation of the desired state in this round."""
        return self.lineage.generation

    @property
    def incomplete_remedy(self) -> str:
        """The remedy if the cluster lacks something that the bundle leaves out."""
        return (
            f"The bundle works only from generation {self.base} on."
            " On the build host, build a full bundle: doit update include=all"
        )

    def new_os(self, name: str, running_version: str) -> OsTarget | None:
        """Return the operating system that a machine lacks, if any. A machine with its own Linux has the version ""."""
        target = self.operating_systems.get(self.machines[name].arch)
        return target if target and running_version not in ("", target.version) else None

    def signed(self, sign: Callable[[bytes], bytes]) -> bytes:
        """Serialize the manifest, with the signature that `sign` returns."""
        text = FORMAT_LINE + json.dumps(asdict(self) | {"lineage": self.lineage.document()}).encode()
        return base64.b64encode(sign(text)) + b"\n" + text


def title(generation: int) -> str:
    """Return the name of an update for operators, such as "update to generation 7"."""
    return f"update to generation {generation}"


def parse(signed: bytes) -> UpdateRound:
    """Parse a manifest whose signature is known to be valid. Fields of later versions are ignored."""
    fields = json.loads(signed.split(b"\n", 2)[2])
    fields["machines"] = {name: Target(*values[: len(Target._fields)]) for name, values in fields["machines"].items()}
    systems = fields.get("operating_systems", {})
    fields["operating_systems"] = {arch: OsTarget(*values[: len(OsTarget._fields)]) for arch, values in systems.items()}
    fields["lineage"] = Lineage.parse(fields["lineage"])
    rotations, kinds, step, *_ = fields["keys"]
    fields["keys"] = Keys(rotations, kinds, RotationStep(step))
    return UpdateRound(**{name: fields[name] for name in UpdateRound.__dataclass_fields__})


def report_token(update_key: bytes) -> str:
    """Return the token with which a machine proves in its reports that it has this key."""
    return hmac.new(update_key, b"nodebake reports", hashlib.sha256).hexdigest()


def report_token_digest(update_key: bytes) -> str:
    """Return the SHA-256 (hex) of report_token(), by which control planes recognize the token."""
    return hashlib.sha256(report_token(update_key).encode()).hexdigest()
