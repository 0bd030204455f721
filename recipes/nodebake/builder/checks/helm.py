"""Install charts into the temporary API server with the real Helm, and read the objects that Helm has rendered.

The objects may be secret, and they differ from run to run if a chart generates passwords. So they stay in memory.
"""

from __future__ import annotations

import base64
import gzip
import json
import re
import subprocess
from contextlib import suppress
from typing import Final

from nodebake.builder.checks import refusals
from nodebake.builder.checks.api_server import DIES_WITH_BUILD, TIMEOUT_S, ApiServer, memory_file
from nodebake.builder.formats.helm import ChartInputs
from nodebake.builder.formats.kubeyaml import Manifest, read
from nodebake.builder.model.cluster import HelmChart
from nodebake.builder.render import operator_objects
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import helm_records, kubeyaml

_NO_NETWORK: Final = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), "http://127.0.0.1:0")  # Go exempts loopback


class Release:
    """One revision of a release.

    Attributes:
        failure: Helm's error from the last install(), or "". It may quote secret values.
        record: The manifest and the hooks that Helm has stored. None if Helm has failed before it applied any object.
        has_remote_schema: Whether Helm had to skip values.schema.json, because the schema refers to a URL.
    """

    def __init__(self, server: ApiServer, chart: HelmChart, inputs: ChartInputs, revision: int = 1) -> None:
        self.chart = chart
        self.failure = ""
        self.record: str | None = None
        self.has_remote_schema = False
        self._server = server
        self._inputs = inputs
        self._revision = revision

    def install(self) -> None:
        """Run Helm as a control plane does, but without hooks, and with the chart's schema if that works offline."""
        command = [*helm_records.install_command(self._revision), "--no-hooks"]
        _, self.failure = self._run(*command)
        if re.search('failing loading "https?:', self.failure):
            self.has_remote_schema = True
            _, self.failure = self._run(*command, helm_records.SKIP_SCHEMA)
        name = f"sh.helm.release.v1.{self.chart.name}.v{self._revision}"
        secret = self._server.request("GET", f"/api/v1/namespaces/{self.chart.namespace}/secrets/{name}")
        if secret.ok:
            stored = json.loads(gzip.decompress(base64.b64decode(base64.b64decode(secret.json()["data"]["release"]))))
            hooks = [hook for hook in stored.get("hooks", ()) if hook["events"] != ["test"]]
            documents = [f"---\n# Source: {hook['path']}\n{hook['manifest']}\n" for hook in hooks]
            self.record = "".join([stored.get("manifest", ""), *documents])

    def objects(self) -> list[Manifest]:
        """Return the objects and hooks after install(), without tests. Raise BakeError if Helm cannot render them."""
        return self._render() if self.record is None else self._parse(self.record)

    def objects_of_upgrade(self) -> list[Manifest]:
        """Return the objects and hooks of a later upgrade, or none if only the real cluster can render an upgrade."""
        with suppress(BakeError):
            return self._render("--is-upgrade")
        return []

    def template_with_crds(self) -> str:
        """Return the output of `helm template --include-crds`. Raise BakeError if Helm fails."""
        version = f"--kube-version={self._server.request('GET', '/version').json()['gitVersion']}"
        output, self.failure = self._run("template", "--include-crds", helm_records.SKIP_SCHEMA, version)
        if self.failure:
            raise self.error()
        return output

    def error(self, remedy: str = "correct the values or the chart. `helm template --debug` shows more") -> BakeError:
        """Return Helm's failure without the values that it quotes."""
        for file in self.chart.values_files if self.failure.startswith("failed to parse -") else ():
            read(file)  # raises the error with the operator's file and line
        reason = refusals.without_values(self.failure, self._inputs.values)
        if re.search("create: failed to create: .*(Too long|too large|larger than max)", self.failure):
            reason = "its record is larger than 1 MiB, the limit for a Secret"
            remedy = "add unneeded files to the chart's .helmignore, or move large objects to extraObjects"
        problem = f"cannot install the release {self.chart.title}: {reason[:2000]}"
        return BakeError(problem, where=self.chart.where, remedy=remedy)

    def _render(self, *options: str) -> list[Manifest]:
        source = ["--dry-run=server", "--disable-openapi-validation"]
        if self.record is None:  # with a server, Helm renders nothing if it misses a kind
            served = {name for version, kind in self._server.served for name in (version, f"{version}/{kind}")}
            source = [f"--api-versions={name}" for name in served]
            source.append(f"--kube-version={self._server.request('GET', '/version').json()['gitVersion']}")
        output, failure = self._run("template", "--skip-tests", helm_records.SKIP_SCHEMA, *source, *options)
        if failure:
            raise self.error()
        return self._parse(output)

    def _parse(self, output: str) -> list[Manifest]:
        manifests = []
        for document in re.split(r"(?m)^---\n# Source: ", output)[1:]:
            template, _, text = document.partition("\n")
            where = f"release {self.chart.title}, {template}"
            try:
                manifests += [Manifest(item, where, self.chart.title) for _, item in kubeyaml.parse(text).objects]
            except kubeyaml.Malformed as error:
                reason = refusals.without_values(error.problem, self._inputs.values)
                raise BakeError(f"cannot read this YAML: {reason}", where=where, remedy=refusals.CHART_REMEDY) from None
        operator_objects.check_shapes(manifests)
        unscoped = {
            (version.rpartition("/")[0], kind)
            for (version, kind), entry in self._server.served.items()
            if entry["scope"] == "Cluster"
        }
        return [operator_objects.in_namespace(manifest, self.chart.namespace, unscoped) for manifest in manifests]

    def _run(self, *arguments: str) -> tuple[str, str]:
        """Return Helm's output, and its error or ""."""
        folder = self._server.folder.absolute()
        with memory_file(self._inputs.archive) as archive, memory_file(self._inputs.values.encode()) as values:
            release = [self.chart.name, f"/proc/self/fd/{archive.fileno()}", f"--namespace={self.chart.namespace}"]
            try:
                result = subprocess.run(
                    [*DIES_WITH_BUILD, "../helm", *arguments, *release, "--values=-"],
                    stdin=values,
                    pass_fds=[archive.fileno()],
                    cwd=folder,
                    env={"HOME": str(folder), "KUBECONFIG": "kubeconfig", "HELM_QPS": "1000", **_NO_NETWORK},
                    capture_output=True,
                    timeout=TIMEOUT_S,
                )
            except subprocess.TimeoutExpired:
                self.failure = f"Helm did not finish within {TIMEOUT_S} seconds"
                raise self.error("look for a loop in the chart's templates") from None
        message = re.search(r"(?ms)^Error: (?:\w+ FAILED: )?(.+)", result.stderr.decode(errors="replace"))
        failure = message[1].strip() if message else f"Helm exited with code {result.returncode}"
        return result.stdout.decode(errors="replace"), failure if result.returncode else ""
