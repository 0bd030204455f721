"""Decide which units a change of a machine's files restarts. No I/O.

The installation, the plan of an update and `doit diff` all call impact(). A unit restarts if one of its inputs changes.
The inputs of a unit are:

- its unit file and drop-ins, and the files that _UNNAMED_INPUTS lists for it
- systemd's defaults for all services
- every file, folder and program that one of its inputs names. The agent counts only for its own daemons
- the variables of node.env and settings.env that it gets
- the operator's files that name the unit under `restart`

A missed restart is worse than a needless one. So a changed file that nothing here accounts for restarts all units.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import translate
from functools import cache, lru_cache
from typing import NamedTuple

from .. import paths, versions
from ..artifacts.parts import LISTINGS, PartDescription
from ..typed_json import UnreadableRecord
from . import kubelet_state, netplan
from .daemons import BALANCER, CONTENT, CONTROLLER, METRICS, NETWORK_POLICIES, enabled_units

# In paths.PROGRAM_DIGESTS, these keys have the IDs of two layers. Processes keep loading files from both layers.
AGENT = f"{paths.CURRENT_PAYLOAD}/nodebake"
DEBIAN = paths.CURRENT_PAYLOAD  # stands for all programs without a digest of their own
_UNITS = "/etc/systemd/system"
_API_SERVER = "kube-apiserver.service"

# Files that no running program keeps in memory. A change takes effect without a restart.
READ_AT_EACH_USE = (
    paths.INVENTORY,
    "/etc/nodebake/objects/*",
    f"{paths.CHARTS}/*",
    paths.CONTENT_USERS,
    paths.MACHINE_CERTIFICATE,
    paths.ETCD_ROSTER,
    paths.GENERATION,
    paths.CREDENTIALS_SOURCE,
    paths.FACTS,
    paths.NODE_JSON,
    paths.KEY_STATE,
    paths.VERSIONS,
    *LISTINGS,
    paths.SETTINGS_PART,
    paths.IDENTITY_PART,
    f"{paths.REGISTRY_PIECES}/*",
    paths.ACCOUNTS,
    paths.CONSOLE_PASSWORD,
    paths.NETWORK,  # impact() has a rule for this file
    paths.PROGRAM_DIGESTS,
    paths.ADDON_LIST,
    paths.SITE_SERVICES,
    paths.ETCD_BACKUP_KEY,
    paths.RETIRED_BACKUP_KEYS,
    paths.OBJECTS_KEY,
    paths.BACKUP_INTERVAL,
    paths.BACKUP_TARGET,
    paths.METRICS_CERTIFICATE,
    paths.METRICS_KEY,
    f"{paths.API_SNI}-issuer-*",
    f"{paths.ENDORSEMENT}-*",
    "/etc/nodebake/node.cdx.json",
    "/etc/nodebake/fetch-payload",
    "/etc/containerd/certs.d/*",  # containerd reads them for each pull
    "/etc/kubernetes/metrics-server/*",  # the pod watches its certificate
    "/etc/crictl.yaml",
    "/etc/kubernetes/root.conf",
    "/etc/profile.d/*",
    "/etc/sysusers.d/*",  # every installation runs systemd-sysusers and systemd-tmpfiles
    "/etc/tmpfiles.d/*",
    f"{_UNITS}/*.wants/*",
    f"{paths.RUNBOOK}/*",
    paths.FIRST_BOOT,
)
ENVIRONMENT_FILES = (paths.NODE_ENV, paths.SETTINGS_ENV)
# Identity files that a machine has even if its settings do not read them, because earlier settings may.
SPARE_FILES = ("/etc/nodebake/api.env", "/etc/nodebake/chrony-servers.conf")
# Units of the operating system -> the files with which an artifact configures them. Some may not be installed.
HOST_UNITS: Mapping[str, Sequence[str]] = {
    "systemd-modules-load.service": ("/etc/modules-load.d/*",),
    "systemd-sysctl.service": ("/etc/sysctl.d/*", "/etc/modules-load.d/*"),  # modules bring parameters
    "systemd-journald.service": ("/etc/systemd/journald.conf.d/*",),
    "systemd-resolved.service": ("/etc/systemd/resolved.conf.d/*",),
    "systemd-timesyncd.service": ("/etc/systemd/timesyncd.conf.d/*",),
    "systemd-logind.service": ("/etc/systemd/logind.conf.d/*",),
    "chrony.service": (),
    "chronyd.service": (),
    "ssh.service": ("/etc/ssh/*",),
    "sshd.service": ("/etc/ssh/*",),
}
# Without a restart, a canary would not show what these files do to the services.
_SYSTEMD_DEFAULTS = ("/etc/systemd/system.conf", "/etc/systemd/system.conf.d/*", f"{_UNITS}/service.d/*")
# Like the files in paths.MACHINE_SETTINGS, these settings can break a machine without restarting anything.
_HOST_SETTINGS = (paths.ACCOUNTS, paths.CONSOLE_PASSWORD, "/etc/containerd/certs.d/*")
# Units that choose a network device when they start
DEVICE_BOUND_UNITS = frozenset({"flanneld.service", "api-vip.service"})
# Unit -> files that its programs read although none of its files names them
_UNNAMED_INPUTS: Mapping[str, Sequence[str]] = {
    "api-vip.service": ("/etc/keepalived/*",),
    "etcd.service": (f"{paths.ETCD_PKI}/*",),
    "nodebake-heal.service": (f"{paths.ETCD_PKI}/*",),
    "kubelet.service": (paths.KUBERNETES_CA_KEY,),
    "kube-proxy.service": (paths.SITE_PROXY_CONFIG,),
    "kube-scheduler.service": (paths.KUBERNETES_CA,),
    NETWORK_POLICIES: (paths.KUBERNETES_CA, paths.KUBE_PROXY_KUBECONFIG),
    CONTENT: (paths.CONTENT_CA, paths.MACHINE_CA, paths.KUBERNETES_CA, paths.API_SERVERS, paths.SIGNING_PUBLIC_KEY),
    CONTROLLER: (paths.SIGNING_PUBLIC_KEY,),
    METRICS: (paths.API_SERVERS,),
    "nodebake-time.service": (paths.API_SERVERS,),
    "nodebake-update.service": (
        f"{paths.KUBERNETES_PKI}/*-ca.*",
        f"{paths.KUBERNETES_PKI}/*-etcd-client.*",
        f"{paths.KUBERNETES_PKI}/content*",
        f"{paths.ETCD_PKI}/*",
        "/etc/nodebake/*.key",
        paths.CONTENT_CA,
        paths.SIGNING_PUBLIC_KEY,
        paths.API_SERVERS,
    ),
}
# Unit -> the unit with which it restarts, because it cannot work while that unit is down. The order matters.
_RESTARTS_WITH = {
    _API_SERVER: "etcd.service",
    "kube-controller-manager.service": _API_SERVER,
    "kube-scheduler.service": _API_SERVER,
    CONTROLLER: _API_SERVER,
}
# Units that read their configuration again without an interruption, as long as their unit and program stay the same
_RELOADABLE = (BALANCER, "systemd-logind.service", "ssh.service", "sshd.service")
# Variables of ENVIRONMENT_FILES that no program reads by itself. They are inputs only of units that name them.
NAMED_VARIABLES = re.compile(
    r"NODE_IP6|NODE_LABELS|APISERVER_\w+|MACS|SERIAL|GENERATED|INSTALL_BY|SWAP|PAYLOAD_\w+"
    r"|SITE_ADDRESS|VIRTUAL_IP|\w+_VALIDITY_DAYS|POD_SUBNET|SERVICE_SUBNET"
)
# Folders with files of many units. A unit that names such a folder does not read all of its files.
_SHARED_FOLDERS = ("/etc", "/etc/nodebake", "/opt", "/usr", "/var", f"{paths.CURRENT_PAYLOAD}/bin")
# Calls of the agent that leave no process of the agent running. `start-etcd` replaces itself by etcd.
_SHORT_CALL = re.compile(
    rf"ExecStartPre=\+?{paths.NODEBAKE} |{paths.NODEBAKE} (start-etcd|import-images|release-lease)\b"
)
_COMMENT = re.compile(r"^\s*#.*", re.MULTILINE)
_PATH = re.compile(r"(?<![\w./])(?:/[\w.@+:-]+)+")
_VARIABLE = re.compile(r"\$\{?(\w+)")
_ASSIGNMENT = re.compile(r"^(\w+)=(.*)$", re.MULTILINE)


class Content(NamedTuple):
    """The state of one file.

    Attributes:
        text: The content, the destination of a link, or the digest of a program.
        attributes: Type, mode and owner, in any fixed form.
    """

    text: str
    attributes: str = ""


Files = Mapping[str, Content]  # path -> content, for all files that an artifact copies to a machine's disk


class Impact(NamedTuple):
    """The effect of a change on a machine. Names of units are sorted, and have their suffix.

    Attributes:
        restarted: Units that are restarted, or started for the first time.
        reloaded: Units that read their configuration again while they keep running.
        stopped: Units that the machine does not have any more.
        needs_drain: Whether the machine's pods have to be evicted first.
        host_files: The changed files with the operator's settings for the host, sorted.
        host_digest: Differs between machines whose changed machine settings get different contents.
        loosened: Texts about what the API server may permit only after the change, sorted.
    """

    restarted: Sequence[str] = ()
    reloaded: Sequence[str] = ()
    stopped: Sequence[str] = ()
    needs_drain: bool = False
    host_files: Sequence[str] = ()
    host_digest: str = ""
    loosened: Sequence[str] = ()

    @property
    def is_empty(self) -> bool:
        """True if the change touches no unit, and no setting of the host."""
        return not (self.restarted or self.reloaded or self.stopped or self.host_files)

    def describe(self, no_restarts: str = "nothing") -> str:
        """Return a text such as "restarts kubelet; reloads api-balancer", or "restarts nothing"."""
        parts = [f"restarts {_names(self.restarted) or no_restarts}"]
        if self.reloaded:
            parts.append(f"reloads {_names(self.reloaded)}")
        if self.stopped:
            parts.append(f"stops {_names(self.stopped)}")
        return "; ".join(parts)

    def including(self, other: Impact) -> Impact:
        """Return this impact together with the restarts and reloads of another one."""
        restarted = {*self.restarted, *other.restarted} - set(self.stopped)
        reloaded = {*self.reloaded, *other.reloaded} - restarted - set(self.stopped)
        return self._replace(restarted=tuple(sorted(restarted)), reloaded=tuple(sorted(reloaded)))


def impact(before: Files, after: Files) -> Impact:
    """Return what happens to the units that run with the files `before`, when the machine gets the files `after`."""
    units = enabled_units("\n".join(after))
    old_inputs = inputs(before)
    new_inputs = inputs(after)
    changed_files = _differences(before, after)
    was_enabled = _enabled(before)
    enabled = _enabled(after)
    restarted = enabled - was_enabled
    stopped = was_enabled - enabled
    if changed_files & (unaccounted(before, old_inputs) | unaccounted(after, new_inputs)):
        restarted.update(units)
    for files in (before, after):
        for path, named_units in _listed(files).items():
            restarted.update(named_units if path in changed_files else ())
    restarted -= stopped
    reloaded = set()
    if paths.NETWORK in changed_files and paths.NETWORK in before and paths.NETWORK in after:
        reloaded.add("systemd-networkd.service")  # by `netplan apply`
        restarted.update(set(units) & DEVICE_BOUND_UNITS)
    for unit in (*units, *HOST_UNITS):
        changed = _differences(old_inputs.get(unit, {}), new_inputs.get(unit, {}))
        if unit in _RELOADABLE and not any(path.startswith((_UNITS, paths.CURRENT_PAYLOAD)) for path in changed):
            reloaded.update([unit] if changed else [])
        elif changed:
            restarted.add(unit)
    for unit, needed_unit in _RESTARTS_WITH.items():
        if unit in units and needed_unit in restarted:
            restarted.add(unit)
    listed = _listed(before) | _listed(after)
    contents = [(path, after.get(path)) for path in sorted(changed_files & listed.keys())]
    return Impact(
        restarted=tuple(sorted(restarted)),
        reloaded=tuple(sorted(reloaded - restarted)),
        stopped=tuple(sorted(stopped)),
        needs_drain=_needs_drain(before, after),
        host_files=tuple(sorted(path for path in changed_files if path in listed or _matches(path, _HOST_SETTINGS))),
        host_digest=hashlib.sha256(repr(contents).encode()).hexdigest()[:8] if contents else "",
        loosened=tuple(_loosened(before, after)),
    )


def inputs(files: Files) -> dict[str, Files]:
    """Return unit -> its inputs. A variable of the ENVIRONMENT_FILES has the key "$NAME"."""
    tracked = {path: content for path, content in files.items() if not _matches(path, READ_AT_EACH_USE)}
    with suppress(KeyError, ValueError, AttributeError):  # without the digests, the programs count as changed
        tracked |= {path: Content(digest) for path, digest in json.loads(files[paths.PROGRAM_DIGESTS].text).items()}
    environment = {path: tracked[path] for path in ENVIRONMENT_FILES if path in tracked}
    assignments = _ASSIGNMENT.findall("\n".join(content.text for content in environment.values()))
    tracked |= {f"${variable}": Content(value) for variable, value in assignments}
    tracked |= {path: content._replace(text="") for path, content in environment.items()}
    references = tuple((name, _references(content.text)) for name, content in tracked.items())
    return {unit: {name: tracked[name] for name in names} for unit, names in _input_names(references).items()}


def unaccounted(files: Files, by_unit: Mapping[str, Files]) -> set[str]:
    """Return the files that are neither an input of a unit nor read at each use.

    Args:
        files: The files of a machine.
        by_unit: The result of inputs() for these files.
    """
    patterns = (*READ_AT_EACH_USE, *ENVIRONMENT_FILES, *SPARE_FILES)
    return {path for path in set(files).difference(_listed(files), *by_unit.values()) if not _matches(path, patterns)}


def listed_files(listing: str) -> dict[str, list[str]]:
    """Return path -> units to restart, for the text of one of the LISTINGS."""
    return {words[1]: words[2:] for words in map(str.split, listing.splitlines()) if len(words) > 1}


def _enabled(files: Files) -> set[str]:
    """Return Nodebake's enabled units together with the operator's."""
    return {*enabled_units("\n".join(files)), *files.get(paths.OPERATOR_UNITS, Content("")).text.split()}


def _listed(files: Files) -> dict[str, list[str]]:
    return listed_files(files.get(paths.MACHINE_SETTINGS, Content("")).text)


def _loosened(before: Files, after: Files) -> list[str]:
    try:
        installed = _settings_part(before)
    except UnreadableRecord:  # everything counts as newly permitted, and the change repairs the file
        installed = PartDescription()
    return _settings_part(after).permitted_beyond(installed)


def _settings_part(files: Files) -> PartDescription:
    return PartDescription.parse(files[paths.SETTINGS_PART].text if paths.SETTINGS_PART in files else None)


def _needs_drain(before: Files, after: Files) -> bool:
    try:
        old, new = (json.loads(files[paths.VERSIONS].text) for files in (before, after))
        role = json.loads(after[paths.NODE_JSON].text)["role"]
        if versions.needs_drain(role, old, new):
            return True
        # Running containers keep the CPUs and the memory that the kubelet is about to forget.
        old, new = ({path: content.text for path, content in files.items()} for files in (before, after))
        if kubelet_state.outdated(old, new):
            return True
        # Pods that Multus has attached to a device lose that network when the device is deleted.
        old, new = (netplan.parse(files[paths.NETWORK].text) for files in (before, after))
        return role in ("control-plane", "worker") and bool(netplan.outdated(old, new))
    except (ValueError, LookupError, TypeError):  # a new machine, or a repair
        return False


@lru_cache(maxsize=16)  # the machines of a group have different contents, but the same names and references
def _input_names(items: tuple[tuple[str, frozenset[str]], ...]) -> dict[str, set[str]]:
    """Return unit -> the names of its inputs, for pairs of a file or variable and its _references()."""
    references = dict(items)
    unnamed = frozenset(name for name in references if name[:1] == "$" and not NAMED_VARIABLES.fullmatch(name[1:]))
    references |= {path: unnamed for path in ENVIRONMENT_FILES if path in references}
    if paths.NODEBAKE in references:
        references[paths.NODEBAKE] = frozenset((AGENT, DEBIAN))
    units = {path.split("/")[4].removesuffix(".d") for path in references if path.startswith(f"{_UNITS}/")}
    by_unit = {unit: _own_inputs(unit, references) for unit in units - HOST_UNITS.keys()}
    for unit, patterns in HOST_UNITS.items():
        by_unit[unit] = {path for path in references if _matches(path, (f"{_UNITS}/{unit}.d/*", *patterns))}
    return by_unit


def _own_inputs(unit: str, references: Mapping[str, frozenset[str]]) -> set[str]:
    """Return the names of the inputs of one of the artifact's own units."""
    patterns = (f"{_UNITS}/{unit}", f"{_UNITS}/{unit}.d/*", *_SYSTEMD_DEFAULTS, *_UNNAMED_INPUTS.get(unit, ()))
    waiting = [path for path in references if _matches(path, patterns)]
    collected: set[str] = set()
    while waiting:
        name = waiting.pop()
        if name in collected:
            continue
        collected.add(name)
        for reference in references[name]:
            if reference.startswith("/"):
                waiting += _files_at(reference, references)
            elif reference in references:  # a variable
                waiting.append(reference)
    return collected


@lru_cache(maxsize=512)  # most files are the same before and after a change, and on all machines
def _references(text: str) -> frozenset[str]:
    """Return the absolute paths and the variables ("$NAME") that a text names outside of comments."""
    text = _SHORT_CALL.sub("", _COMMENT.sub("", text))
    references = {f"${name}" for name in _VARIABLE.findall(text)}
    for path in _PATH.findall(text):
        references.update(path.split(":"))  # as in PATH
    return frozenset(references)


def _files_at(path: str, files: Collection[str]) -> Iterator[str]:
    """Yield the file with this path, the files in this folder, or DEBIAN for another program of the payload."""
    if path in _SHARED_FOLDERS:
        return
    names = [path] if path in files else [name for name in files if name.startswith(f"{path}/")]
    if not names and path.startswith(f"{paths.CURRENT_PAYLOAD}/") and DEBIAN in files:
        yield DEBIAN
    yield from names


def _differences(before: Files, after: Files) -> set[str]:
    return {name for name in before.keys() | after.keys() if before.get(name) != after.get(name)}


@lru_cache(maxsize=4096)  # `doit diff` asks about the same paths for each machine
def _matches(path: str, patterns: tuple[str, ...]) -> bool:
    return _compile(patterns).match(path) is not None


@cache  # `doit diff` compares up to 5,000 machines
def _compile(patterns: tuple[str, ...]) -> re.Pattern[str]:
    return re.compile("|".join(map(translate, patterns)))


def _names(units: Iterable[str]) -> str:
    return ", ".join(unit.removesuffix(".service") for unit in units)
