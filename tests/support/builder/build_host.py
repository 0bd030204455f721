"""Run the first step of a build in a temporary folder."""

import dataclasses
import json
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from nodebake.builder.clusterfile import validation
from nodebake.builder.credentials import store
from nodebake.builder.credentials.store_key import Key
from nodebake.builder.site import history, lock_file, stored_files
from nodebake.builder.site.context import Build
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian.apt import Deb
from nodebake.builder.sources.http import known_hosts
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.util.progress import Lines

NOW = datetime(2026, 12, 1, tzinfo=UTC)
FILE = """\
apiVersion: nodebake/v1
name: ha
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1}
access: {machineUsers: []}
nodes:
  - {name: control-1, role: control-plane, taints: [], address: 192.168.10.11}
"""


@dataclass
class Host:
    """A build host on which only the first step of a build runs."""

    root: Path

    def file(self, name: str, text: str = FILE) -> Path:
        path = self.root / name
        path.write_text(text)
        return path

    def create_build(self, file: Path, secrets: Path | None = None, *, accept: str = "", **fields: Any) -> Build:
        """Return a build. `fields` are further attributes of Build."""
        store_dir = secrets or store.default_directory(file)
        accepted = frozenset(filter(None, accept.split(",")))
        stored = stored_files.Source(file, store_dir, fields.pop("key", Key()), accepted, may_ask=True)
        cluster = validation.load(file, now=NOW, stored=stored)
        choices = lock_file.of(cluster) if cluster.base_file else lock_file.beside(file)
        progress = Lines(cluster.acknowledged_warnings)
        build_host = BuildHost(build=self.root / "build", progress=progress, choices=choices, accepted=accepted)
        build_host.site = cluster.name if cluster.base_file else ""
        build_host.hosts = cluster.download_hosts
        build_host.named_hosts = known_hosts.named_in(cluster)
        return Build(cluster, build_host, store_dir, NOW, stored.key, **fields)

    def record(self, file: Path, secrets: Path | None = None, **arguments: Any) -> Build:
        """Run the first step of a build, and record its generation. The arguments are those of create_build()."""
        build = self.create_build(file, secrets, **arguments)
        prepare_build(build)
        stored_files.keep(build)
        history.recorded(build)
        return build

    def update(self, file: Path, **arguments: Any) -> Build:
        """Like record(), but as `doit update`, which reads the site's receipt."""
        build = self.create_build(file, **arguments)
        prepare_build(build, is_update=True)
        stored_files.keep(build)
        history.recorded(build)
        return build

    def build(self, file: Path, secrets: Path | None = None, **arguments: Any) -> int:
        """Like record(), but return the number of the build's generation."""
        return history.generation(self.record(file, secrets, **arguments)).number

    def set_payload(self, digests: str, role: str = "control-plane", arch: str = "amd64") -> None:
        """Pretend that the cluster ha has a payload whose blobs have these digests, separated by spaces."""
        record = self.root / f"build/ha/payloads/{role}-{arch}.json"
        record.parent.mkdir(parents=True, exist_ok=True)
        blobs = [{"part": [f"images/{digest}", digest, 1], "file": "0" * 64} for digest in digests.split()]
        record.write_text(json.dumps({"release": digests[-16:], "entry": "", "blobs": blobs, "containerd": {}}))


def lock_openssl(cluster_file: Path, version: str) -> None:
    """Write a lock file in which machines get only this version of OpenSSL."""
    deb = dataclasses.asdict(Deb("openssl", version, "amd64", "pool/openssl.deb", True, 1, "0" * 64))
    chosen = {"securityIndex": {"date": "2026-12-01 00:00 UTC", "current": True}, "requests": ["all"]}
    lock_file.beside(cluster_file).update({"packages": {"all": [deb]}, "debian": {"amd64": chosen}})
