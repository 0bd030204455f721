"""Let a real program validate its settings, without letting it start.

Only kube-proxy has an option for that. Each other program gets one deliberate mistake, which it finds together with
the operator's mistakes or after them. So it ends before it changes the build host or contacts another host.
"""

import json
import re
import shutil
import socket
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from nodebake.builder.model.cluster import Cluster, Role
from nodebake.builder.model.settings import Settings
from nodebake.builder.render import overlays
from nodebake.builder.render.settings import effective_flags, flags_of, with_fields
from nodebake.builder.util.errors import BakeError

Fields = Mapping[str, Any]  # flags, or the fields of a configuration file

_TIMEOUT_S = 120  # a run takes less than a second
_QUOTED = r'"((?:[^"\\]|\\.)*)"'
# How the programs report why they end: Go's panic, klog as text or JSON, cobra, etcd's zap, and Go's package flag.
_FAILURE = re.compile(
    rf"""^panic: (.*)|"command failed" err=(?:{_QUOTED}|<\n((?:\t.*\n)*))|"command failed","err":{_QUOTED}"""
    rf"""|^Error: (.*)|failed to (?:verify flags|list data directory).*?"error": ?{_QUOTED}"""
    r"|^((?:flag provided but not defined|invalid (?:boolean )?value).*)",
    re.MULTILINE,
)
_WRAPPER = re.compile(
    r"^(failed to (validate kubelet configuration, error|merge kubelet configs: [^:]*|load authentication [^:]*)"
    r"|failed validate|failed complete|invalid authentication configuration|loading audit policy file"
    r"|failed to apply admission: .*? PodSecurity (configuration error|invalid)): "
    r"|, path: &TypeMeta.*|: from file audit.json"
)
UNKNOWN_FIELD = re.compile(r'unknown field \\?"([^"\\]*)')


class DryRun(ABC):
    """Runs one program with the configuration that it has on a machine, and with changing settings.

    Args:
        cluster: The cluster. Its settings are ignored.
        source: The program for the build host's architecture. It need not be executable.
        folder: A folder for temporary files, from which programs can be started.

    Attributes:
        name: The name of the program.
        role: A role whose machines run the program.
        ending: A part of the output that shows that the program has validated everything.
        subject: What the settings are called in errors, if the program's errors begin with the path of a field.
    """

    name: ClassVar[str]
    role: ClassVar[Role] = "control-plane"
    ending: ClassVar[str]
    subject: ClassVar[str] = ""

    def __init__(self, cluster: Cluster, source: Path, folder: Path) -> None:
        self.source = source
        self._folder = folder
        view = replace(cluster.payload_view, settings=Settings())
        files = overlays.settings(view, self.role, {"pause": "any"})
        self._files = {file.path: (file.data or b"").decode() for file in files}

    def objections(self, fields: Fields) -> list[str]:
        """Return the program's error message for these settings, split at its commas. It is empty if they are valid.

        Raises:
            BakeError: The program does not work on this host.
        """
        return difference(_message(self._output(fields)), self._expected)

    @cached_property
    def help(self) -> str:
        """The output of --help."""
        return self._run(["--help"])

    @cached_property
    def _expected(self) -> list[str]:
        """The objections to the deliberate mistake, and to properties of the build host."""
        output = self._output({})
        if self.ending not in output:
            raise self._unusable(", ".join(_message(output)))
        return _message(output)

    @abstractmethod
    def _output(self, fields: Fields) -> str:
        """Run the program with these settings, and return its output."""

    def _run(self, arguments: Sequence[str]) -> str:
        program = self._folder / self.name
        try:
            if not program.exists():
                shutil.copyfile(self.source, program)
                program.chmod(0o700)
            result = subprocess.run(
                [program, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                cwd=self._folder,
                env={},
                timeout=_TIMEOUT_S,
                check=False,
            )
        except OSError as error:
            raise self._unusable(error.strerror or str(error)) from error
        except subprocess.TimeoutExpired as error:
            raise self._unusable(f"it did not finish within {_TIMEOUT_S} s") from error
        return result.stdout.decode(errors="replace")

    def _unusable(self, reason: str) -> BakeError:
        remedy = f"check that this host can run programs in {self._folder.parent}, then run doit again"
        return BakeError(f"cannot check the settings with {self.name}: {reason}", where=self.source, remedy=remedy)

    def _write(self, name: str, text: str) -> str:
        """Write a temporary file, and return its path as the program needs it."""
        (self._folder / name).parent.mkdir(exist_ok=True)
        (self._folder / name).write_text(text, encoding="utf-8")
        return name

    def _run_unit(self, flags: Fields, overrides: Mapping[str, object]) -> str:
        """Run the program with the flags of its unit, except those that name a machine's files and variables."""
        unit = flags_of(self._files[f"/etc/systemd/system/{self.name}.service"])
        defaults = {name: value for name, value in unit.items() if not re.search("^/|[%$]", value)}
        merged = {**defaults, **effective_flags(defaults, flags), **overrides}
        return self._run([f"--{name}={value}" for name, value in merged.items()])


class ApiServer(DryRun):
    """Ends at a contradiction in the authentication configuration, which it reads after it has opened its port."""

    name = "kube-apiserver"
    ending = "anonymous.conditions"

    def _output(self, fields: Fields) -> str:
        return self._start(fields, {})

    def _start(self, flags: Fields, authentication: Fields) -> str:
        configuration = {
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AuthenticationConfiguration",
            "anonymous": {"enabled": False, "conditions": [{"path": "/livez"}]},
            **authentication,
        }
        key = ec.generate_private_key(ec.SECP256R1())
        pem = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
        key_file = self._write("sa.key", pem.decode())
        with socket.socket() as reservation:  # keeps the port from other programs
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            reservation.bind(("127.0.0.1", 0))
            overrides = {
                "advertise-address": "192.0.2.1",
                "audit-log-path": "-",
                "authentication-config": self._write("authentication.json", json.dumps(configuration)),
                "authorization-mode": "Node,RBAC",
                "bind-address": "127.0.0.1",
                "cert-dir": "certificates",
                "etcd-servers": "unix://missing:0",
                "permit-port-sharing": "true",
                "secure-port": reservation.getsockname()[1],
                "service-account-key-file": key_file,
                "service-account-signing-key-file": key_file,
            }
            return self._run_unit(flags, overrides)


class Authentication(ApiServer):
    """Validates an AuthenticationConfiguration. The API server contacts no issuer."""

    subject = "the authentication"

    def _output(self, fields: Fields) -> str:
        return self._start({}, fields)


class _UntilAdmission(ApiServer):
    """Ends because the admission plugin EventRateLimit has no limits. It starts after auditing and Pod Security."""

    ending = '"EventRateLimit'

    def _start_admission(self, flags: Fields) -> str:
        gates = {"feature-gates": "UnknownVersionInteroperabilityProxy=false"}  # this feature would wait for etcd
        return self._start({**flags, **gates}, {"anonymous": {"enabled": False}})


class AuditPolicy(_UntilAdmission):
    """Validates an audit Policy."""

    subject = "the audit policy"

    def _output(self, fields: Fields) -> str:
        policy = json.dumps({**fields, "apiVersion": "audit.k8s.io/v1", "kind": "Policy"})
        flags = {"audit-policy-file": self._write("audit.json", policy)} if fields else {}
        return self._start_admission(flags)


class PodSecurity(_UntilAdmission):
    """Validates a PodSecurityConfiguration."""

    def _output(self, fields: Fields) -> str:
        header = {"apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration"}
        plugin = {"name": "PodSecurity", "configuration": {**fields, **header}}
        admission = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": [plugin]}
        flags = {"admission-control-config-file": self._write("admission.json", json.dumps(admission))}
        return self._start_admission(flags)


class ControllerManager(DryRun):
    """Ends because its kubeconfig is missing."""

    name = "kube-controller-manager"
    ending = "stat missing.conf"

    def _output(self, fields: Fields) -> str:
        return self._run_unit(fields, {"kubeconfig": "missing.conf", "cert-dir": "certificates"})


class Scheduler(DryRun):
    """Ends because its kubeconfig is missing."""

    name = "kube-scheduler"
    ending = "stat missing.conf"

    def _output(self, fields: Fields) -> str:
        missing = json.dumps({"clientConnection": {"kubeconfig": "missing.conf"}})
        file = self._write("scheduler.yaml", with_fields(self._files["/etc/kubernetes/scheduler.yaml"], missing))
        return self._run_unit(fields, {"config": file, "cert-dir": "certificates"})


class Etcd(DryRun):
    """Ends because its data directory is not a directory."""

    name = "etcd"
    role = "etcd"
    ending = "failed to list data directory"

    def _output(self, fields: Fields) -> str:
        return self._run_unit(fields, {"data-dir": "/dev/null", "log-level": "info"})  # higher levels hide errors


class Kubelet(DryRun):
    """Ends because of an invalid port, which it reports together with all other invalid values."""

    name = "kubelet"
    ending = "healthzPort (--healthz-port) -1"

    def _output(self, fields: Fields) -> str:
        header = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration"}
        drop_in = self._write("kubelet.conf.d/20.conf", json.dumps({**fields, **header}))
        # The kubelet reports unknown fields only in its main file.
        output = self._run([f"--config={drop_in}", "--healthz-port=-1"])
        if UNKNOWN_FIELD.search(output):
            return output
        file = self._write("kubelet.yaml", self._files["/etc/kubernetes/kubelet.yaml"])
        return self._run([f"--config={file}", "--config-dir=kubelet.conf.d", "--healthz-port=-1"])


class KubeProxy(DryRun):
    """Writes its configuration, and ends."""

    name = "kube-proxy"
    ending = "Wrote configuration"

    def _output(self, fields: Fields) -> str:
        text = with_fields(self._files["/etc/kubernetes/kube-proxy.yaml"], json.dumps(fields))
        return self._run([f"--config={self._write('kube-proxy.yaml', text)}", "--write-config-to=/dev/null"])


def difference(parts: Iterable[str], others: Iterable[str]) -> list[str]:
    """Return the parts of a message in their order, without one occurrence of each part of another message."""
    remaining = list(parts)
    for part in others:
        if part in remaining:
            remaining.remove(part)
    return remaining


def _message(output: str) -> list[str]:
    """Return the error in a program's output. Kubernetes joins several errors as "[first, second]"."""
    if unknown := UNKNOWN_FIELD.findall(output):  # kubelet and kube-proxy only log them, and continue
        return [f'unknown field "{path}"' for path in dict.fromkeys(unknown)]
    failure = _FAILURE.search(output)
    if failure is None:
        return [] if KubeProxy.ending in output else [output.strip().rpartition("\n")[2] or "no message"]
    text = next(group for group in failure.groups() if group is not None)
    text = re.sub(r'\\(["\\])|\\[nt]', lambda match: match[1] or " ", text)
    text = _WRAPPER.sub("", " ".join(text.split()))
    return (text[1:-1] if text.startswith("[") and text.endswith("]") else text).split(", ")
