"""Check the versions of components in the cluster file."""

import difflib
import re
from collections.abc import Iterator

from nodebake.builder.clusterfile.schema import ClusterFile
from nodebake.builder.model.findings import Finding
from nodebake.builder.model.kubernetes import minor_version
from nodebake.builder.model.versions import SERIES, numbers
from nodebake.builder.util.warning_kinds import Kind


def findings(spec: ClusterFile) -> Iterator[Finding]:
    for name, version in spec.versions.items():
        if name in SERIES:
            yield from _version(spec, name, version)
        elif name == "kubernetes":
            remedy = "Write kubernetes: {version: VERSION}."
            yield Finding("the Kubernetes version has its own key", remedy, ("versions", name), key=True)
        else:
            close = difflib.get_close_matches(name, SERIES, n=1)
            remedy = f"Did you mean {close[0]}?" if close else f"Write one of {', '.join(SERIES)}."
            yield Finding(f"versions: unknown component {name}", remedy, ("versions", name), key=True)


def _version(spec: ClusterFile, name: str, version: str) -> Iterator[Finding]:
    kubernetes = minor_version(spec.kubernetes.version)
    series = kubernetes.etcd.rpartition(".")[0] if name == "etcd" and kubernetes.etcd else SERIES[name]
    loc = ("versions", name)
    remedy = f"Write a release of the form {series}.N."
    number = "(0|[1-9][0-9]{0,3})"
    # The tags of pause have no "v", and the first release of each minor version has no third number.
    pattern = rf"{number}(\.{number}){{1,2}}" if name == "pause" else rf"v{number}(\.{number}){{2}}"
    if not re.fullmatch(pattern, version):
        yield Finding(f'"{version[:60]}" is not a release of {name}', remedy, loc)
    elif numbers(version)[:2] == numbers(series):
        return
    elif name == "etcd":  # its data cannot return to an earlier minor version
        yield Finding(f"Nodebake does not support etcd {version} with Kubernetes {kubernetes.name}", remedy, loc)
    elif numbers(version) < numbers(series) or numbers(version)[0] != numbers(series)[0]:
        yield Finding(f"this version of Nodebake does not support {name} {version}", remedy, loc)
    else:
        problem = f"Nodebake's configuration is written for {name} {series}, and {version} is a later minor version"
        yield Finding(problem, "Try it on a test cluster first.", loc, Kind.UNTESTED_VERSION, name)
