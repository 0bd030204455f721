"""Leave objects out of a chart, so that Helm does not change them. Helm 4 runs this module as a plugin."""

from __future__ import annotations

import json
import sys
from collections.abc import Collection
from pathlib import Path

from nodebake.protocol import kubeyaml

from .stored_release import titles_of

_NAME = "nodebake"
_OMITTED = "omitted.json"


def prepare(folder: Path, namespace: str, titles: Collection[str]) -> str:
    """Write the plugin for a Helm whose working directory and HELM_PLUGINS are `folder`. Return Helm's option."""
    code = f"import sys; sys.path.insert(0, sys.argv[1]); from {__name__} import main; main(sys.argv[2])"
    command = {"command": sys.executable, "args": ["-BIc", code, str(Path(__file__).parents[4]), namespace]}
    plugin = {
        "apiVersion": "v1",
        "type": "postrenderer/v1",
        "name": _NAME,
        "version": "1.0.0",
        "runtime": "subprocess",
        "runtimeConfig": {"platformCommand": [command]},
    }
    (folder / _NAME).mkdir()
    (folder / _NAME / "plugin.yaml").write_text(json.dumps(plugin), encoding="utf-8")
    (folder / _OMITTED).write_text(json.dumps(list(titles)), encoding="utf-8")
    return f"--post-renderer={_NAME}"


def main(namespace: str) -> None:
    """Copy the manifest of a release in this namespace from standard input to standard output, without the objects."""
    omitted = set(json.loads(Path(_OMITTED).read_bytes()))
    print("# Helm refuses an empty output.")
    for _, item in kubeyaml.parse(sys.stdin.buffer.read().decode()).objects:
        metadata = item.get("metadata") or {}
        identity = {"name": metadata.get("name", ""), "namespace": metadata.get("namespace") or namespace}
        if omitted.isdisjoint(titles_of([{**item, "metadata": identity}])):
            print(kubeyaml.dump([item]))
