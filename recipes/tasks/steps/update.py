"""The step that writes the file which updates a running cluster."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from recipes.tasks import history
from recipes.tasks.context import Build
from recipes.tasks.fingerprint import digest
from recipes.tasks.steps.step import ClusterStep
from recipes.util.statefile import StateFile


class UpdateFile(ClusterStep):
    """Writes update.tar and update.iso.

    is_complete: also include the payloads that the update before this one had
    """

    def __init__(self, build: Build, *, is_complete: bool) -> None:
        super().__init__(build)
        self._is_complete = is_complete

    def inputs(self, key: None) -> None:
        return None  # run each time: a cluster that finds a file too old needs one with a later serial

    def outputs(self, key: None) -> Sequence[Path]:
        return self.build.paths.updates

    def run(self, key: None) -> None:
        from recipes.agent.update.manifest import title
        from recipes.artifacts import seed, update
        from recipes.tasks.nodefiles import built_payload

        build, (iso, tar) = self.build, self.build.paths.updates
        images = {kind: built_payload(build, *kind) for kind in build.cluster.payloads}
        content, machines = (
            update.Update(build.cluster, build.secrets),
            [node for node in build.cluster.nodes if not node.denied],
        )
        for node in machines:
            content.add(node, build.paths.tarball(node), images[node.role, node.arch])
        record, identity = StateFile(build.store_dir / "last-update.json"), digest({"tarballs": content.tarballs})
        last = record.get("last", "update") or {"identity": "", "serial": 0, "payloads": []}
        # Building the same update again must not drop payloads: the first file may never have left the build host.
        base = last["base"] if last["identity"] == identity else {name: last[name] for name in ("serial", "payloads")}
        serial = max(int(build.now.timestamp()), last["serial"] + 1)
        without = set[str]() if self._is_complete else content.payloads.keys() & base["payloads"]
        content.write(tar, serial=serial, generation=history.generation(build), without=without)
        seed.write_iso({tar.name: tar}, iso, label=update.LABEL, mtime=serial)
        record.remember(
            "last", "update", {"identity": identity, "serial": serial, "payloads": [*content.payloads], "base": base}
        )
        if without:
            build.host.progress.warn(
                f"the file leaves out {len(without)} payloads that the {title(base['serial'])} had. If that update "
                "never reached the cluster: doit update payloads=all"
            )
