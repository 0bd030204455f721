"""Decide which state files of the kubelet's CPU and memory managers a change of its settings makes invalid. No I/O.

The kubelet exits at each start while such a file contradicts its settings (pkg/kubelet/cm, validateState).
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from .. import paths

CONFIGURATION = ("/etc/kubernetes/kubelet.yaml", "/etc/kubernetes/kubelet.conf.d/20-cluster-file.conf")
_BLOCK = r".*(?:\n[ -].*)*"  # the value of a top-level key. The build host writes these files in YAML's block style
# State file -> the line that enables its manager, and the lines that the state depends on
_MANAGERS = {
    f"{paths.KUBELET_DATA}/cpu_manager_state": (
        r"^cpuManagerPolicy: \W?static",
        rf"^(?:cpuManagerPolicy|reservedSystemCPUs){_BLOCK}|^ +cpu: .*",
    ),
    f"{paths.KUBELET_DATA}/memory_manager_state": (
        r"^memoryManagerPolicy: \W?Static",
        rf"^(?:memoryManagerPolicy|reservedMemory){_BLOCK}",
    ),
}


def outdated(before: Mapping[str, str], after: Mapping[str, str]) -> list[str]:
    """Return the paths of the state files to remove. The arguments map the paths in CONFIGURATION to their texts."""
    old, new = ("\n".join(texts.get(path, "") for path in CONFIGURATION) for texts in (before, after))
    return [
        path
        for path, (enabled, settings) in _MANAGERS.items()
        if re.search(f"(?m){enabled}", f"{old}\n{new}")
        and re.findall(f"(?m){settings}", old) != re.findall(f"(?m){settings}", new)
    ]
