"""Get the real Prometheus, and render kube-prometheus-stack with the documented values."""

import base64
import subprocess
from pathlib import Path
from typing import Any

import yaml

from nodebake.builder.util.portable_yaml import LOADER
from tests.support import upstream
from tests.support.manual.runbook import DOCS

VALUES = DOCS / "kube-prometheus-stack.yaml"
NAMESPACE = "monitoring"
DAEMONS = ("kube-controller-manager", "kube-etcd", "kube-proxy", "kube-scheduler")
# The chart's rules about these daemons, and Nodebake's rules
_GROUPS = {"etcd", "nodebake", *(f"kubernetes-system-{n}" for n in ("controller-manager", "kube-proxy", "scheduler"))}


def unpack(folder: Path) -> Path:
    """Return a folder with prometheus and promtool. An installation of Debian's package would start a server."""
    dependencies = subprocess.check_output(["apt-cache", "depends", "prometheus"], text=True).split()
    packages = ["prometheus", *{"promtool"}.intersection(dependencies)]  # Debian 12 has both in one package
    subprocess.run(["apt-get", "-q", "download", *packages], cwd=folder, check=True, capture_output=True)
    for package in folder.glob("*.deb"):
        subprocess.run(["dpkg-deb", "-x", package, folder], check=True)
    return folder / "usr/bin"


def own_rules() -> dict[str, Any]:
    """Return Nodebake's rules as the content of a rule file."""
    return dict(yaml.safe_load(VALUES.read_text())["additionalPrometheusRulesMap"]["nodebake"])


class Stack:
    """The objects that the real Helm renders."""

    def __init__(self) -> None:
        options = (f"--namespace={NAMESPACE}", f"--values={VALUES}", "--set=grafana.enabled=false")
        text = upstream.rendered("stack", "charts/kube-prometheus-stack-88.5.3.tgz", *options)
        self.objects: list[dict[str, Any]] = list(filter(None, yaml.load_all(text, LOADER)))
        (self.spec,) = (item["spec"] for item in self.of_kind("Prometheus"))

    def of_kind(self, *kinds: str, name: str = "") -> list[dict[str, Any]]:
        return [item for item in self.objects if item["kind"] in kinds and name in ("", item["metadata"]["name"])]

    def scrape_configs(self) -> list[dict[str, Any]]:
        """Return the jobs that the Prometheus Operator appends to Prometheus' configuration."""
        reference = self.spec["additionalScrapeConfigs"]
        (secret,) = self.of_kind("Secret", name=reference["name"])
        return list(yaml.safe_load(base64.b64decode(secret["data"][reference["key"]])))

    def rules(self) -> dict[str, Any]:
        """Return the content of a rule file for the machines and their daemons."""
        groups = {group["name"]: group for item in self.of_kind("PrometheusRule") for group in item["spec"]["groups"]}
        return {"groups": [groups[name] for name in sorted(_GROUPS)]}
