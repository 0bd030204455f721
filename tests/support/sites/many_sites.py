"""Write a base file, and a directory of sites that name it."""

from pathlib import Path

BASE = """\
apiVersion: nodebake/v1
machineNetwork: {interface: eno1}
"""
SITE = """\
base: ../base.yaml
name: {name}
machineNetwork: {{subnet: 10.0.{number}.0/24}}
nodes: [{{name: control-1, role: control-plane, address: 10.0.{number}.11}}]
"""


def write(root: Path, base: str = "", **sites: str) -> list[Path]:
    """Write base.yaml and sites/NAME.yaml. Each text is appended to the minimal file. Return the sites' files."""
    (root / "base.yaml").write_text(BASE + base)
    (root / "sites").mkdir(exist_ok=True)
    for number, (name, text) in enumerate(sites.items(), 1):
        (root / f"sites/{name}.yaml").write_text(SITE.format(name=name, number=number) + text)
    return [root / f"sites/{name}.yaml" for name in sites]
