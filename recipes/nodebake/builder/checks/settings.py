"""Check the flags and fields that the cluster file passes on, with the programs that will get them.

The programs decide what is valid, so no list here has to follow upstream's releases. To find the setting that causes an
error, the program runs again without that setting.
"""

import difflib
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from nodebake.builder.checks import dry_runs, kubelet_managers
from nodebake.builder.checks.dry_runs import UNKNOWN_FIELD, DryRun, Fields, difference
from nodebake.builder.clusterfile import locations, schema, settings_rules
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.findings import Loc
from nodebake.builder.model.settings import merge
from nodebake.builder.render import overlays
from nodebake.builder.util.errors import BakeError

_UNKNOWN_FLAG = re.compile("unknown flag|flag provided but not defined")
_REMOVE_FLAG = "Remove it: this version does not have the flag."
_FIELD_PATH = r"\w+\[\d+\][\w.\[\]]*"
_WORD = re.compile(r"[A-Za-z][\w-]*")


class _Section(NamedTuple):
    """The settings for one program.

    Attributes:
        kind: How the program is run.
        loc: The place of the settings in the cluster file.
        fields: The settings.
        node: The first node that has these settings, if they are those of a kubelet.
    """

    kind: type[DryRun]
    loc: Loc
    fields: Fields
    node: str = ""


class _Mistake(NamedTuple):
    """An error in one setting.

    Attributes:
        path: The place of the setting within its section.
        problem: The text of the message.
        remedy: The correction, as an imperative.
        meant: The name that was probably meant, or "". None if the name is right, and the value is wrong.
    """

    path: Loc
    problem: str
    remedy: str
    meant: str | None = None


def needed_programs(cluster: Cluster) -> list[str]:
    """Return the names of the programs that check() runs, sorted. A cluster without settings needs none."""
    return sorted({section.kind.name for section in _sections(cluster)})


def check(cluster: Cluster, programs: Mapping[str, Path], folder: Path) -> None:
    """Check the settings of a cluster. This needs no network, no secret and no privileges.

    Args:
        cluster: The cluster, whose file is read again to locate errors.
        programs: Name -> file, for the build host's architecture. The files need not be executable. The settings of
            those needed_programs() that are left out are not checked, except those of the kubelet's managers.
        folder: An empty folder, from which programs can be started. The caller removes it.

    Raises:
        BakeErrors: One error for each setting that a program rejects, with its line and column.
        BakeError: A program does not work on this host.
    """
    runs: dict[type[DryRun], DryRun] = {}
    errors: dict[str, BakeError] = {}  # pools repeat the mistakes in the cluster's settings
    for section in _sections(cluster):
        kind = section.kind
        if kind.name in programs and kind not in runs:
            runs[kind] = kind(cluster, programs[kind.name], folder)
        mistakes = list(_mistakes(runs[kind], section.fields)) if kind in runs else []
        if kind is dry_runs.Kubelet and not mistakes:
            mistakes += _mistakes_of_managers(cluster, section.fields)
        for mistake in mistakes:
            error = _located(cluster, section, mistake)
            errors[str(error)] = error
    if errors:
        raise schema.in_order(list(errors.values()))


def _sections(cluster: Cluster) -> list[_Section]:
    settings = cluster.settings
    kubelets = {node.kubelet_config: node.name for node in reversed(cluster.nodes) if node.kubelet_config}
    programs: list[tuple[type[DryRun], Loc, Fields]] = [
        (dry_runs.ApiServer, ("apiServer", "extraArgs"), dict(settings.api_server)),
        (dry_runs.Authentication, ("apiServer", "authentication"), json.loads(settings.authentication or "{}")),
        (dry_runs.AuditPolicy, ("apiServer", "auditPolicy"), json.loads(settings.audit_policy or "{}")),
        (dry_runs.PodSecurity, ("apiServer", "podSecurity"), json.loads(settings.pod_security or "{}")),
        (dry_runs.ControllerManager, ("controllerManager", "extraArgs"), dict(settings.controller_manager)),
        (dry_runs.Scheduler, ("scheduler", "extraArgs"), dict(settings.scheduler)),
        (dry_runs.Etcd, ("etcd", "extraArgs"), dict(settings.etcd)),
        (dry_runs.KubeProxy, ("kubeProxy", "config"), json.loads(settings.kube_proxy or "{}")),
    ]
    sections = [_Section(kind, ("kubernetes", *loc), fields) for kind, loc, fields in programs]
    for text, name in kubelets.items():
        sections.append(_Section(dry_runs.Kubelet, ("kubelet", "config"), json.loads(text), name))
    return [section for section in sections if section.fields]


def _located(cluster: Cluster, section: _Section, mistake: _Mistake) -> BakeError:
    """Return the error at the place where the setting is written: in the node or pool, or else for the cluster."""
    document = locations.parse(cluster.file)
    loc = (*section.loc, *mistake.path)
    entry = document.entry_of(section.node)
    if document.contains(*entry, *loc):
        loc = (*entry, *loc)
    where = document.place(*loc, key=mistake.meant is not None)
    *_, component, part = section.loc
    if part == "extraArgs" and settings_rules.remedy_if_owned(str(component), mistake.meant or ""):
        return BakeError(mistake.problem, where=where, remedy=_REMOVE_FLAG)  # the similar flag would be refused too
    return BakeError(mistake.problem, where=where, remedy=mistake.remedy)


def _mistakes(run: DryRun, fields: Fields) -> Iterator[_Mistake]:
    """Yield each mistake, and remove its setting, until the program accepts the remaining settings."""
    removed: list[str] = []  # an error that names one of these settings may only be the result of its removal
    while fields and (objections := run.objections(fields)):
        message = ", ".join(objections)
        if unknown := [path for name in UNKNOWN_FIELD.findall(message) if (path := _find(fields, name))]:
            mistake = _unknown_field(run, fields, unknown[0])
            yield mistake
        elif run.subject:
            if not removed:
                yield from _invalid_fields(run, message)
            return
        else:
            path, message = _cause(run, fields, objections)
            mistake = _invalid_setting(run, fields, path, message)
            if not any(_mentions(message, name) for name in removed):
                yield mistake
        removed.append(mistake.meant or str(mistake.path[-1]))
        fields = _renamed(fields, mistake.path, None)


def _mistakes_of_managers(cluster: Cluster, fields: Fields) -> Iterator[_Mistake]:
    files = overlays.settings(cluster.payload_view, dry_runs.Kubelet.role, {"pause": "any"})
    defaults = next(file.data or b"" for file in files if file.path == "/etc/kubernetes/kubelet.yaml")
    for finding in kubelet_managers.findings(merge(yaml.safe_load(defaults), fields)):
        yield _Mistake(finding.loc, finding.problem, finding.remedy)


def _mentions(message: str, name: object) -> bool:
    return re.search(rf"\b{re.escape(str(name))}\b", message, re.IGNORECASE) is not None


def _cause(run: DryRun, fields: Fields, objections: list[str]) -> tuple[Loc, str]:
    """Return the first setting without which some objections disappear, and these objections."""
    message = ", ".join(objections)
    # Settings that the message names come first. The removal of another one may only cause an earlier error.
    paths = sorted(_paths(fields), key=lambda path: not _mentions(message, path[-1]))
    for path in paths:
        if solved := difference(objections, run.objections(_renamed(fields, path, None))):
            return path, ", ".join(solved)
    # Several settings cause the same message. The first one that causes it alone is wrong in any case.
    alone = (path for path in paths if run.objections(_only(fields, path)) == objections)
    return next(alone, paths[0]), message


def _invalid_setting(run: DryRun, fields: Fields, path: Loc, message: str) -> _Mistake:
    name = ".".join(map(str, path))
    if _UNKNOWN_FLAG.match(message):
        close = difflib.get_close_matches(name, re.findall(r"(?<![\w-])--([a-z][a-z0-9-]*)", run.help), n=1, cutoff=0.7)
        remedy = f"Did you mean {close[0]}?" if close else _REMOVE_FLAG
        return _Mistake(path, f"{run.name} has no flag {name}", remedy, meant=close[0] if close else "")
    remedy = "Correct the value, or remove the key."
    documented = set(_WORD.findall(run.help))
    mentioned = set(_WORD.findall(message))
    words = _WORD.findall(json.dumps(_value_at(fields, path)))
    for word in [str(path[-1]), *words] if path[0] == "featureGates" else words:
        candidates = sorted((documented | mentioned) - {word})
        if word in mentioned - documented and (close := difflib.get_close_matches(word, candidates, n=1, cutoff=0.8)):
            remedy = f"Did you mean {close[0]}?"
    return _Mistake(path, f"{run.name} rejects {name}: {message}", remedy)


def _invalid_fields(run: DryRun, message: str) -> Iterator[_Mistake]:
    """Yield the errors in a configuration file of the API server. Most begin with the path of their field."""
    for text in re.split(f", (?={_FIELD_PATH}: )", message):
        field = re.match(_FIELD_PATH, text)
        steps = re.findall(r"\w+", field[0]) if field else []
        path = tuple(int(step) if step.isdigit() else step for step in steps)
        yield _Mistake(path, f"{run.name} rejects {run.subject}: {text}", "Correct this field.")


def _unknown_field(run: DryRun, fields: Fields, path: Loc) -> _Mistake:
    """Suggest a similar name from the struct tags in the Go program, if the program knows that name at this place."""
    problem = f"the configuration of {run.name} has no field {path[-1]} here"
    tags = {tag.decode().lower(): tag.decode() for tag in re.findall(rb'json:"([a-z]\w*)', run.source.read_bytes())}
    for close in difflib.get_close_matches(str(path[-1]).lower(), tags, n=5, cutoff=0.7):
        renamed = _renamed(fields, path, tags[close])
        unknown = UNKNOWN_FIELD.findall(", ".join(run.objections(renamed)))
        if (*path[:-1], tags[close]) not in [_find(renamed, name) for name in unknown]:
            return _Mistake(path, problem, f"Did you mean {tags[close]}?", meant=tags[close])
    return _Mistake(path, problem, "Remove it, or check its indentation.", meant="")


def _paths(fields: Fields, path: Loc = ()) -> Iterator[Loc]:
    """Yield the path of each setting. A list is one setting."""
    for key, value in fields.items():
        if isinstance(value, dict) and value:
            yield from _paths(value, (*path, key))
        else:
            yield (*path, key)


def _find(value: Any, name: str) -> Loc | None:
    """Return the path of a field that Kubernetes calls "jwt[0].issuer.url", or None. Keys may contain dots."""
    if not name:
        return ()
    if isinstance(value, dict | list):
        for step in value if isinstance(value, dict) else range(len(value)):
            text = step if isinstance(step, str) else f"[{step}]"
            if name.startswith(text) and (rest := _find(value[step], name[len(text) :].removeprefix("."))) is not None:
                return (step, *rest)
    return None


def _value_at(value: Any, path: Loc) -> Any:
    return _value_at(value[path[0]], path[1:]) if path else value


def _only(value: Any, path: Loc) -> Any:
    """Return a copy that has only the setting at a path of keys."""
    return {path[0]: _only(value[path[0]], path[1:])} if path else value


def _renamed(value: Any, path: Loc, name: str | None) -> Any:
    """Return a copy in which the key at a path has another name. If the name is None, the key is removed."""
    changed = value.copy()
    if len(path) > 1:
        changed[path[0]] = _renamed(value[path[0]], path[1:], name)
    else:
        moved = changed.pop(path[0])
        if name is not None:
            changed[name] = moved
    return changed
