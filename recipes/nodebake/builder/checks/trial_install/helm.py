"""Install charts into the temporary API server with the real Helm, and read the objects that Helm has rendered.

The objects may be secret, and they differ from run to run if a chart generates passwords. So they stay in memory,
and in the encrypted notes.
"""

import base64
import gzip
import hashlib
import json
import re
import resource
import signal
import subprocess
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache, cached_property
from typing import Final

import yaml

from nodebake.builder.checks.trial_install import refusals
from nodebake.builder.checks.trial_install.api_server import DIES_WITH_BUILD, TIMEOUT_S, ApiServer
from nodebake.builder.checks.trial_install.notes import Notes, digest
from nodebake.builder.checks.trial_install.redactor import Redactor
from nodebake.builder.checks.trial_install.value_effects import KeyPath, without_effect
from nodebake.builder.formats.chart_skeleton import ChartSkeleton
from nodebake.builder.formats.helm import ChartInputs
from nodebake.builder.formats.kubeyaml import Manifest
from nodebake.builder.model.cluster import HelmChart
from nodebake.builder.render import kinds, operator_objects
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.kubernetes import helm_records, kubeyaml
from nodebake.protocol.linux import memory_file

ANY_KIND: Final = ""
_HOOK: Final = "helm.sh/hook"
# A call of `lookup`, with its kind unless the template computes it
_LOOKUP: Final = re.compile(r"""lookup\s+(?:"[^"]*"\s+"(\w+)"|[\\"`$.(])""")
_NO_NETWORK: Final = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), "http://127.0.0.1:0")  # Go exempts loopback
_OUT_OF_MEMORY: Final = re.compile(rb"(?m)^fatal error: .*(out of memory|cannot allocate memory)")  # Go's runtime
MAX_CPU_S: Final = 20  # for one run of Helm. Unlike a timeout, this limit does not depend on the host's load
MAX_MEMORY: Final = 2 << 30  # bytes


class Release:
    """One revision of a release.

    Args:
        redactor: Gets everything that Helm renders.
        notes: Keeps the renderings for the next build.

    Attributes:
        identity: Digest of the name, the chart and the values.
        key: Digest of these and of all that the release can see in the server. selection.py sets it.
        is_reused: Whether the notes have the record under `key`, so that Helm need not install the release.
        failure: Helm's error from the last install(), or "". It may quote secret values.
        record: The manifest and the hooks that Helm has stored. None if Helm has failed before it applied any object.
        has_remote_schema: Whether Helm had to skip values.schema.json, because it refers to a URL or file.
        isolated_objects: The results of all calls of render_in_isolation().
    """

    def __init__(
        self, server: ApiServer, chart: HelmChart, inputs: ChartInputs, redactor: Redactor, notes: Notes
    ) -> None:
        self.chart = chart
        self.inputs = inputs
        self.identity = digest(chart.title, hashlib.sha256(inputs.archive).hexdigest(), inputs.values)
        self.key = ""
        self.is_reused = False
        self.failure = ""
        self.record: str | None = None
        self.has_remote_schema = False
        self.isolated_objects: list[Object] = []
        self._server = server
        self._redactor = redactor
        self._notes = notes
        self._revision = 1
        self._options = ["--no-hooks", helm_records.SKIP_SCHEMA]  # of install()
        self._parse_yaml = cache(kubeyaml.parse)  # most documents are the same in all renderings
        self._cluster_scoped: set[tuple[str, str]] = set()  # also of the definitions that the server need not get
        self._schema_failure = ""
        self._isolated_rendering: tuple[list[str], str] | None = None  # arguments and output of the last success
        self._printable_failures: set[str] = set()  # those that cannot contain a result of `lookup`

    @cached_property
    def skeleton(self) -> ChartSkeleton:
        """The chart without templates. Raises BakeError if the archive is damaged or unsafe."""
        try:
            skeleton = ChartSkeleton(self.inputs.archive)
        except ValueError as error:
            problem = f"cannot install the release {self.chart.title}: {error}"
            remedy = "get a chart that its supplier has packed with `helm package`"
            raise BakeError(problem, where=self.chart.where, remedy=remedy) from error
        self._redactor.allow(f"{self.chart.title} {skeleton.text}")
        return skeleton

    @cached_property
    def text(self) -> str:
        """The chart's files and the values, which can be templates too."""
        return f"{self.skeleton.text}\n{self.inputs.values}"

    @property
    def needs_server(self) -> bool:
        """Return whether every call of render_in_isolation() has failed."""
        return self._isolated_rendering is None

    @cached_property
    def looked_up_kinds(self) -> set[str]:
        """The kinds that the templates may read with `lookup`. ANY_KIND stands for one that they compute."""
        return set(_LOOKUP.findall(self.text))

    def check_values(self) -> None:
        """Check the values against the chart's schemas, if that works offline. install() reports a mismatch."""
        self.has_remote_schema = self.skeleton.has_unsafe_schema
        if self.skeleton.has_schema:
            _, failure = self._run_in_isolation(self.skeleton.archive)
            if re.search('failing loading "https?:', failure):
                self.has_remote_schema = True
            else:
                self._schema_failure = failure

    def render_in_isolation(self, others: Sequence[Object], *options: str) -> None:
        """Add to isolated_objects, unless Helm fails. Call it only while the server serves no custom kind.

        Args:
            others: Objects that exist by then. The chart learns only the kinds that they define in groups it mentions.
            *options: Further arguments of `helm template`.
        """
        defined = kinds.defined_by(others)
        mentioned = [(version, kind) for version, kind in defined if version.partition("/")[0] in self.skeleton.text]
        arguments = [helm_records.SKIP_SCHEMA, *_api_versions([*self._server.served, *mentioned]), *options]
        output, failure = self._run_in_isolation(self.inputs.archive, *arguments)
        self._redactor.allow(output)
        if not failure:
            self._isolated_rendering = (arguments, output)
        self._cluster_scoped = kinds.cluster_scoped(others)
        with suppress(BakeError):  # objects() reports the mistakes that remain with a server
            self.isolated_objects += [manifest.content for manifest in self._parse(output)]

    def ignored(self, paths: Sequence[KeyPath]) -> set[KeyPath]:
        """Return those of these keys that have no effect on the isolated rendering."""
        if self._isolated_rendering is None:
            return set()
        arguments, output = self._isolated_rendering

        def render(document: str) -> str:
            return self._run_in_isolation(self.inputs.archive, *arguments, more_values=f"\n---\n{document}\n")[0]

        return without_effect(paths, output, render)

    def install(self) -> None:
        """Run Helm as a control plane does, but without hooks. A reused release only gets its namespace."""
        if self.is_reused:
            self._server.request("POST", "/api/v1/namespaces", {"metadata": {"name": self.chart.namespace}})
            self.record = str(self._notes.earlier[self.key])
            self._redactor.watch(self.record)
            return
        has_namespace = self._server.request("GET", f"/api/v1/namespaces/{self.chart.namespace}").ok
        command = [*helm_records.install_command(self._revision, has_namespace=has_namespace), *self._options]
        self.failure = self._schema_failure or self._run(self.inputs.archive, *command)[1]
        name = f"sh.helm.release.v1.{self.chart.name}.v{self._revision}"
        secret = self._server.request("GET", f"/api/v1/namespaces/{self.chart.namespace}/secrets/{name}")
        if secret.ok:
            stored = json.loads(gzip.decompress(base64.b64decode(base64.b64decode(secret.json()["data"]["release"]))))
            documents = [f"---\n# Source: {hook['path']}\n{hook['manifest']}\n" for hook in stored.get("hooks", ())]
            self.record = "".join([stored.get("manifest", ""), *documents])
            self._redactor.watch(self.record)

    def remove_records(self) -> None:
        """Make Helm forget all revisions of the release."""
        path = f"/api/v1/namespaces/{self.chart.namespace}/secrets"
        self._server.request("DELETE", path, labelSelector=f"owner=helm,name={self.chart.name}")

    def with_inputs(self, inputs: ChartInputs, revision: int = 1) -> Release:
        """Return the same release with another chart or other values. It adopts the objects that earlier tries left."""
        release = Release(self._server, self.chart, inputs, self._redactor, self._notes)
        release._revision = revision
        release._options.append("--take-ownership")
        return release

    def objects(self) -> list[Manifest]:
        """Return the objects and hooks after install(), without tests. Raise BakeError if Helm cannot render them."""
        return self._render() if self.record is None else self._parse(self.record)

    def objects_of_upgrade(self, attempt: int = 1) -> list[Manifest]:
        """Return the objects and hooks of a later upgrade, or none if only the real cluster can render an upgrade.

        Another attempt gives other random values.
        """
        with suppress(BakeError):
            return self._render("--is-upgrade", f"--description={attempt}")
        return []

    def template_with_crds(self) -> str:
        """Return the output of `helm template --include-crds` for the skeleton. Raise BakeError if Helm fails."""
        output, self.failure = self._run_in_isolation(self.skeleton.archive, "--include-crds", helm_records.SKIP_SCHEMA)
        if self.failure:
            raise self.error()
        return output

    def error(self, remedy: str = "correct the values or the chart. `helm template --debug` shows more") -> BakeError:
        """Return Helm's failure without the values that it quotes."""
        reason = refusals.without_values(self._printable_failure(), self.inputs.values)
        if re.search("create: failed to create: .*(Too long|too large|larger than max)", self.failure):
            reason = "its record is larger than 1 MiB, the limit for a Secret"
            remedy = "add unneeded files to the chart's .helmignore, or move large objects to extraObjects"
        elif self.failure.startswith("chart requires kubeVersion"):
            remedy = "use a version of the chart that supports this Kubernetes, or change kubernetes.version"
        problem = f"cannot install the release {self.chart.title}: {reason[:2000]}"
        return BakeError(problem, where=self.chart.where, remedy=remedy)

    def _printable_failure(self) -> str:
        """Return the failure, unless a template may have written it after a `lookup`, as with `fail`."""
        if self.record is not None or self.failure in self._printable_failures:  # the redactor knows the record
            return self.failure
        for item in self.isolated_objects:
            title = f'{item["kind"]} "{item["metadata"]["name"]}"'
            if re.search(f'{re.escape(title)} in namespace ".*" exists and cannot be imported', self.failure):
                return f"{title} exists and cannot be imported into the release"
        return (
            "Helm fails when the chart can read the cluster, as with `lookup`. The message may contain a secret, "
            "so it is not shown. To see it, run `helm install --dry-run=server` in a test cluster"
        )

    def _render(self, *options: str) -> list[Manifest]:
        source = ["--dry-run=server", "--disable-openapi-validation"]
        if self.record is None:  # with a server, Helm renders nothing if it misses a kind
            source = [*_api_versions(self._server.served), self._kube_version()]
        command = ["template", helm_records.SKIP_SCHEMA, *source, *options]
        output, failure = self._notes.recall(
            digest(self.identity, self.key, command), lambda: self._run(self.inputs.archive, *command)
        )
        self._redactor.watch(output)
        if failure:
            raise self.error()
        return self._parse(output)

    def _parse(self, output: str) -> list[Manifest]:
        manifests = []
        for document in re.split(r"(?m)^---\n# Source: ", output)[1:]:
            template, _, text = document.partition("\n")
            if _is_only_a_test(text):
                continue
            where = f"release {self.chart.title}, {template}"
            try:
                manifests += [Manifest(item, where, self.chart.title) for _, item in self._parse_yaml(text).objects]
            except kubeyaml.Malformed as error:
                reason = refusals.without_values(error.problem, self.inputs.values)
                raise BakeError(f"cannot read this YAML: {reason}", where=where, remedy=refusals.CHART_REMEDY) from None
        operator_objects.check_shapes(manifests)
        unscoped = self._cluster_scoped | {
            (version.rpartition("/")[0], kind)
            for (version, kind), entry in self._server.served.items()
            if entry["scope"] == "Cluster"
        }
        return [operator_objects.in_namespace(manifest, self.chart.namespace, unscoped) for manifest in manifests]

    def _kube_version(self) -> str:
        return f"--kube-version={self._server.request('GET', '/version').json()['gitVersion']}"

    def _run_in_isolation(self, chart: bytes, *options: str, more_values: str = "") -> tuple[str, str]:
        """Run `helm template` without access to the server."""
        command = ["template", "--kubeconfig=/dev/null", self._kube_version(), *options]
        name = digest(self.identity, chart is self.inputs.archive, command, more_values)  # or else the skeleton
        output, failure = self._notes.recall(name, lambda: self._run(chart, *command, more_values=more_values))
        failure = failure.partition("\n\nUse --debug flag")[0].strip()  # `helm install` lacks this hint
        self._printable_failures.add(failure)
        return output, failure

    def _run(self, chart: bytes, *arguments: str, more_values: str = "") -> tuple[str, str]:
        """Return Helm's output, and its error or ""."""
        folder = self._server.folder.absolute()
        with memory_file(chart) as archive, memory_file((self.inputs.values + more_values).encode()) as values:
            release = [self.chart.name, f"/proc/self/fd/{archive.fileno()}", f"--namespace={self.chart.namespace}"]
            try:
                result = subprocess.run(
                    [*DIES_WITH_BUILD, *_limits(), "../helm", *arguments, *release, "--values=-"],
                    stdin=values,
                    pass_fds=[archive.fileno()],
                    cwd=folder,
                    env={"HOME": str(folder), "KUBECONFIG": "kubeconfig", "HELM_QPS": "1000", **_NO_NETWORK},
                    capture_output=True,
                    timeout=TIMEOUT_S,
                )
            except subprocess.TimeoutExpired:
                raise self._runaway(f"Helm did not finish within {TIMEOUT_S} seconds") from None
        if result.returncode == -signal.SIGKILL:
            raise self._runaway(f"Helm was killed, usually because it has used {MAX_CPU_S} seconds of processor time")
        if result.returncode and _OUT_OF_MEMORY.search(result.stderr):
            raise self._runaway(f"Helm ran out of memory, of which it may use {MAX_MEMORY >> 30} GiB")
        message = re.search(r"(?ms)^Error: (?:\w+ FAILED: )?(.+)", result.stderr.decode(errors="replace"))
        failure = message[1].strip() if message else f"Helm exited with code {result.returncode}"
        return result.stdout.decode(errors="replace"), failure if result.returncode else ""

    def _runaway(self, failure: str) -> BakeError:
        self.failure = failure
        self._printable_failures.add(failure)
        return self.error("look for a loop in the chart's templates, or for a large number in the values")


def _limits() -> list[str]:
    """Return the beginning of a command that limits Helm's resources. Lower limits of this process remain."""
    command = ["prlimit"]
    for name, kind, limit in (("cpu", resource.RLIMIT_CPU, MAX_CPU_S), ("data", resource.RLIMIT_DATA, MAX_MEMORY)):
        current, _ = resource.getrlimit(kind)
        command.append(f"--{name}={limit if current == resource.RLIM_INFINITY else min(current, limit)}")
    return command


def _is_only_a_test(document: str) -> bool:
    """Return whether only `helm test` applies a document. --skip-tests would also drop a hook "post-install,test"."""
    if _HOOK in document:
        with suppress(yaml.YAMLError, LookupError, TypeError, AttributeError, RecursionError):
            events = yaml.load(document, yaml.BaseLoader)["metadata"]["annotations"][_HOOK]  # noqa: S506 - only text
            return {event.strip().lower() for event in events.split(",")} <= {"test", "test-success"}
    return False


def _api_versions(served: Iterable[tuple[str, str]]) -> list[str]:
    """Return the arguments that add API versions and kinds to .Capabilities."""
    return sorted({f"--api-versions={name}" for version, kind in served for name in (version, f"{version}/{kind}")})
