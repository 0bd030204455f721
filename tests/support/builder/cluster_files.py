"""Write and edit cluster files, and collect their validation errors."""

import json
import re
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from nodebake.builder.clusterfile import validation
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.settings import merge
from nodebake.builder.util.errors import BakeErrors, Location

NOW = datetime(2026, 11, 23, 12, tzinfo=UTC)
SMALL = """\
apiVersion: nodebake/v1
name: small
media: {type: thin}
machineNetwork: {subnet: 192.168.10.0/24}
nodes:
  - {name: control-1, role: control-plane, address: 192.168.10.11, mac: "52:54:00:00:10:0b"}
  - {name: worker-1, role: worker, address: 192.168.10.21, mac: "52:54:00:00:10:15"}
  - {name: worker-2, role: worker, address: 192.168.10.22, mac: "52:54:00:00:10:16"}
"""


def merged(text: str, *fragments: str) -> str:
    """Return a cluster file with the keys of these YAML fragments. Mappings merge, and other values are replaced.

    Only the top-level keys that occur twice are written again. The others keep their text and their order.
    """
    parts: dict[str, str] = {}
    lines = "".join(f"{fragment.rstrip()}\n" for fragment in (text, *fragments))
    for part in re.split(r"(?m)^(?=\w+:)", lines):
        key = part.partition(":")[0]
        if key in parts:
            value = merge(yaml.safe_load(parts[key]), yaml.safe_load(part))[key]
            parts[key] = f"{key}: {json.dumps(value, default=str)}\n"
        else:
            parts[key] = part
    return "".join(parts.values())


def dual_stack(text: str) -> str:
    """Return the fragment that makes a cluster file without pools dual-stack."""
    nodes = [item | {"address6": f"fd00:10::{item['address'].split('.')[3]}"} for item in yaml.safe_load(text)["nodes"]]
    return (
        'networking: {ipv6: {podSubnet: "fd00:244::/56", serviceSubnet: "fd00:96::/112"}}\n'
        'machineNetwork: {ipv6: {subnet: "fd00:10::/64"}}\n'
        f"nodes: {json.dumps(nodes)}\n"
    )


def edit(file: Path, *fragments: str) -> None:
    """Merge YAML fragments into a cluster file."""
    file.write_text(merged(file.read_text(), *fragments))


def load(directory: Path, text: str) -> Cluster:
    file = directory / "c.yaml"
    file.write_text(text, encoding="utf-8")
    return validation.load(file, now=NOW)


def errors(directory: Path, text: str) -> list[tuple[int | None, int | None, str, str]]:
    """Return line, column, message and remedy of every error in a cluster file."""
    with pytest.raises(BakeErrors) as caught:
        load(directory, text)
    result = []
    for error in caught.value.errors:
        assert isinstance(error.where, Location)
        result.append((error.where.line, error.where.column, error.problem, error.remedy or ""))
    return result


def cluster(
    *lines: str, planes: int = 3, workers: int = 1, network: str = "subnet: 192.168.10.0/24, interface: eno1"
) -> str:
    """Return a valid cluster file with these lines after the nodes, which begin in line 4."""
    nodes = [f"- {{name: p{i}, role: control-plane, address: 192.168.10.{10 + i}}}" for i in range(1, planes + 1)]
    nodes += [f"- {{name: w{i}, role: worker, address: 192.168.10.{20 + i}}}" for i in range(1, workers + 1)]
    return "\n".join(
        ["name: c", f"machineNetwork: {{{network}}}", "nodes:", *nodes, *lines, "apiVersion: nodebake/v1", ""]
    )


def node(entry: str) -> str:
    """Return a node for cluster(), which becomes line 8."""
    return f"- {{name: x, role: worker, address: 192.168.10.99, {entry}}}"
