"""Render overlays: directory trees with the files for the machines (see .github/INTERNALS.md).

The path of a file in its tree is its path on the machine. Files that end in `.j2` are Jinja templates. They become node
files, so that no setting changes a payload. Templates of a role's trees can use cluster, sizing, reserved_memory,
role and image.
Templates of the tree `per-node` can use cluster, node, generated, install_by, fetch and generation.
An unknown name is an error, never an empty string.

A rollback restores the result of a template, unless its name ends in `.identity.j2`. Only such a template can name a
machine or the API's address.
"""

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import yaml
from jinja2 import Environment, FunctionLoader, StrictUndefined
from jinja2.loaders import split_template_path

from nodebake.builder import addons
from nodebake.builder.model import sizing
from nodebake.builder.model.cluster import Cluster, Node, Role
from nodebake.builder.model.distribution import Fetch
from nodebake.builder.model.files import USERS, File
from nodebake.builder.render.settings import with_fields, with_flags
from nodebake.builder.util import machine_content, text_files
from nodebake.builder.util.cpu_limit import cpu_limit
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.installation import PACKAGE, PROJECT
from nodebake.builder.util.portable_yaml import LOADER
from nodebake.builder.util.quoting import env_value, quoted, unit_argument, word
from nodebake.protocol.paths import SITE_PROXY_CONFIG
from nodebake.protocol.updates.facts import natural_order

OVERLAYS = PROJECT / "overlays"
PER_NODE = "per-node"  # the only tree whose templates can use `node`
TRUST = "trust"  # files for the operator's own Linux; in no payload
OS = "os"  # files of the operating system image
INITRD = "initrd"  # files of that image's initrd
INSTALLER = "installer"  # files that installation media add to that initrd
CURRENT = "/opt/nodebake/current"  # where a machine has the contents of its payload
AGENT = PACKAGE / "agent"
SNIPPETS = "snippets"  # parts that several templates include; never copied to a machine
IDENTITY = ".identity.j2"  # the ending of a template whose result no rollback restores
SYMLINK = ".symlink"  # the ending of a file that describes a symbolic link, because a wheel cannot contain links
MAX_CPU_S = 5  # for one template

# TLS 1.2 cipher suites with forward secrecy and authenticated encryption. Go programs cannot choose those of TLS 1.3.
CIPHERS = tuple(
    f"TLS_ECDHE_{key}_WITH_{cipher}"
    for key in ("ECDSA", "RSA")
    for cipher in ("AES_128_GCM_SHA256", "AES_256_GCM_SHA384", "CHACHA20_POLY1305_SHA256")
)

# Files that only root may read, as the CIS Kubernetes Benchmark requires (1.1, 4.1). Only systemd and daemons of root
# need them.
_ROOT_ONLY = re.compile(
    r"/etc/systemd/system/(etcd|kube-[acs].*|kubelet)\.service|/etc/kubernetes/(flannel|kube-proxy|kubelet).*"
)
# kube-proxy.conf is not listed: the agent and other daemons use this kubeconfig too.
_KUBE_PROXY = ("/etc/kubernetes/kube-proxy.yaml", SITE_PROXY_CONFIG, "/etc/systemd/system/kube-proxy.service")
# The variables of templates that name machines, accounts or the API's address, and such attributes of other variables
_IDENTITY_VARIABLES = ("generated", "install_by", "fetch", "generation", "denied")
_MEMBERS = ("nodes", "node", "with_role", "control_planes", "workers", "kubelets", "etcd_members", "fetching")
_API_ADDRESSES = ("vip", "control_plane_endpoint", "balancer_endpoint", "cert_sans", "public_certificate")
_NODE_ADDRESSES = ("address", "addresses", "all_addresses", "site_address", "interface_addresses", "address_near")
_IDENTITY_ATTRIBUTES = {
    "cluster": {
        *_MEMBERS,
        *_API_ADDRESSES,
        "users",
        "admins",
        "console_password",
        "payload_view",
        "control_plane_view",
    },
    "node": {*_NODE_ADDRESSES, "name", "network", "extra_networks", "ipv6", "serial", "denied"},
}


class _SettingsView:
    """A cluster or a node, whose identity raises ValueError."""

    def __init__(self, variable: str, value: object) -> None:
        self._variable = variable
        self._value = value

    def __getattr__(self, name: str) -> object:
        if name in _IDENTITY_ATTRIBUTES[self._variable]:
            raise ValueError(
                f"only a template that ends in {IDENTITY} can use {self._variable}.{name},"
                " because a rollback would restore an outdated value"
            )
        return getattr(self._value, name)


@dataclass(frozen=True, slots=True)
class _Template:
    """A template of a tree.

    Attributes:
        name: Path of the template in its tree.
        target: Path of the rendered file on the machine.
        mode: Permissions of the rendered file.
    """

    tree: Path
    name: str
    target: str
    mode: int

    def render(self, context: Mapping[str, Any], settings_context: Mapping[str, Any]) -> File | None:
        """Return the rendered file, or None if only white space results."""
        is_setting = not self.name.endswith(IDENTITY)
        text = _render(_environment(self.tree), self.tree, self.name, settings_context if is_setting else context)
        data = text.encode()
        mode = machine_content.mode_of(data, self.mode)
        return File(self.target, data=data, mode=mode, is_setting=is_setting) if text.strip() else None


def trees_of(cluster: Cluster, role: Role) -> tuple[str, ...]:
    """Return the trees that make up the payload of a role. Files of later trees replace those of earlier ones."""
    chosen = ["common"]
    if role in ("control-plane", "worker"):
        chosen.append("kubelet")
    if role == "control-plane":
        chosen.append("control-plane")
    if role == "etcd" or (role == "control-plane" and cluster.etcd == "stacked"):
        chosen.append("etcd")
    if role in ("control-plane", "etcd"):
        chosen.append("backup")
        if cluster.backup_target:
            chosen.append("backup-target")
    if role == "control-plane" and cluster.backup_target:
        chosen.append("volume-backup")
    if role in ("control-plane", "worker") and cluster.backup_target:
        chosen.append("restic")
    if role == "load-balancer" or (role == "worker" and cluster.load_balancer == "local"):
        chosen.append("load-balancer")
    if role == vip_role(cluster):
        chosen.append("virtual-address")
    if cluster.log_collector:
        chosen.append("syslog")
    return tuple(chosen)


def vip_role(cluster: Cluster) -> Role | None:
    """Return the role whose machines hold the cluster's virtual IP address, or None if keepalived manages none."""
    if cluster.vip is None or cluster.load_balancer == "external":
        return None
    return "load-balancer" if cluster.load_balancer == "nodes" else "control-plane"


def _virtual_ip(cluster: Cluster, node: Node) -> str:
    """Return the virtual IP address, with the prefix length of the machine's network that contains the address."""
    address = node.address_near(cluster.vip) or node.network.addresses[0]
    return f"{cluster.vip}/{address.network.prefixlen}"


def packages(cluster: Cluster, role: Role) -> dict[str, list[str]]:
    """Return what the payload of a role takes from Debian packages, from overlays/packages.yaml: package -> paths."""
    text = text_files.read(OVERLAYS / "packages.yaml", "the list of packages")
    by_tree: dict[str, dict[str, list[str]]] = yaml.load(text, Loader=LOADER)  # noqa: S506 - LOADER is a safe loader
    chosen = {name: paths for tree in trees_of(cluster, role) for name, paths in by_tree[tree].items()}
    return dict(sorted(chosen.items()))


def payload(cluster: Cluster, role: Role) -> list[File]:
    """Return the files of a role's trees that are not templates, and the agent, sorted by path.

    Raises:
        BakeError: A tree is missing.
    """
    files = [_file(tree, path) for tree, path in _sources(cluster, role) if not _is_template(path)]
    return sorted([*files, *_agent_files(*agent_modules())], key=lambda file: file.path)


@cache  # for each role and site
def _agent_files(*modules: Path) -> tuple[File, ...]:
    files = []
    for path in modules:
        name = f"{CURRENT}/nodebake/{path.relative_to(PACKAGE).as_posix()}"
        files.append(File(name, data=path.read_bytes(), mode=0o755 if path.stat().st_mode & 0o100 else 0o644))
    return tuple(files)


def settings(cluster: Cluster, role: Role, image: Mapping[str, str]) -> list[File]:
    """Render the templates of a role's trees, and return the files sorted by path.

    Args:
        cluster: The cluster that the files are for.
        role: The role of the machines that get the files.
        image: Name -> reference of the images in the payload.

    Raises:
        BakeError: A tree is missing, or a template cannot be rendered.
    """
    context = {
        "cluster": cluster,
        "sizing": sizing.for_cluster(cluster),
        "reserved_memory": sizing.reserved_memory(cluster),
        "role": role,
        "image": image,
    }
    templates = [_template(tree, path) for tree, path in _sources(cluster, role) if _is_template(path)]
    return _rendered(templates, context)


def agent_modules() -> list[Path]:
    """Return the paths of the agent's modules, sorted. They include the kubectl plug-in, whose pod the agent uses."""
    at_the_top = [PACKAGE / "__init__.py", PACKAGE / "kubectl_plugin.py"]  # a wheel also has dodo.py there
    return sorted([*at_the_top, *AGENT.rglob("*.py"), *PACKAGE.glob("protocol/**/*.py")])


def node_files(
    cluster: Cluster,
    node: Node,
    *,
    generated: str,
    install_by: str,
    fetch: Fetch | None = None,
    generation: int = 0,
    removed: Iterable[str] = (),
) -> list[File]:
    """Render the configuration that belongs to the node files of a machine.

    Args:
        cluster: The cluster that the machine belongs to.
        node: The machine.
        generated: When the machine's keys were generated (ISO 8601, UTC).
        install_by: Until when the machine may join (ISO 8601, UTC).
        fetch: How the machine gets its payload from a server, or None if the payload comes with its media.
        generation: Number of the build's version of the cluster. Only etcd members need it.
        removed: Names of the kubelets that have left the cluster file. Only control planes need them.

    Raises:
        BakeError: The tree is missing, or a template cannot be rendered.
    """
    denied = [*(kubelet.name for kubelet in cluster.kubelets if kubelet.denied), *removed]
    return render(
        OVERLAYS / PER_NODE,
        {
            "cluster": cluster,
            "node": node,
            "generated": generated,
            "install_by": install_by,
            "fetch": fetch,
            "generation": generation,
            "denied": sorted(denied, key=natural_order) if node.role == "control-plane" else [],
        },
    )


def inputs(names: Iterable[str], root: Path = OVERLAYS) -> list[Path]:
    """Return the paths of all files that affect the rendering of these trees, sorted. They include the snippets."""
    return sorted(path for name in {*names, SNIPPETS} for path in _walk(root / name))


def sources(names: Iterable[str]) -> dict[str, Path]:
    """Return the path on the machine -> the file in the last of these trees that has one."""
    return {_target(OVERLAYS / name, path): path for name in names for path in _walk(OVERLAYS / name)}


def render(tree: Path, context: Mapping[str, Any]) -> list[File]:
    """Render a tree, and return its files sorted by path. All of them belong to root.

    A process reads each tree only once.

    - A file that ends in `.j2` is rendered and loses this ending. If only white space results, it is left out.
    - Scripts, binaries and other executable files get the mode 0755, files that only root may read 0600, and all
      others 0644. The umask of the checkout does not matter.
    - A file that ends in `.symlink` becomes a symbolic link without this ending. Its one line is the link's target.

    Raises:
        BakeError: The tree does not exist, or a template cannot be rendered. The error has the location.
    """
    return _rendered(_read_tree(tree), context)


@cache  # thousands of machines render the same tree
def _read_tree(tree: Path) -> tuple[File | _Template, ...]:
    return tuple(_template(tree, path) if _is_template(path) else _file(tree, path) for path in _walk(tree))


def _sources(cluster: Cluster, role: Role) -> Iterable[tuple[Path, Path]]:
    """Return tree and path of the file in the last tree that has one, for each path on a role's machines."""
    trees = [OVERLAYS / name for name in trees_of(cluster, role)]
    by_target = {_target(tree, path): (tree, path) for tree in trees for path in _walk(tree)}
    unused = () if cluster.kube_proxy else _KUBE_PROXY
    return [source for target, source in by_target.items() if target not in unused]


def _is_template(path: Path) -> bool:
    return path.suffix == ".j2"


@cache  # pathlib is slow, and each site asks many times
def _target(tree: Path, path: Path) -> str:
    name = f"/{path.relative_to(tree).as_posix()}"
    return name.removesuffix(IDENTITY).removesuffix(".j2" if _is_template(path) else SYMLINK)


def _file(tree: Path, path: Path) -> File:
    target = _target(tree, path)
    if path.suffix == SYMLINK:
        return File(target, link=text_files.read(path, "the link").strip(), is_setting=True)
    data = machine_content.read(path, target)
    return File(target, data=data, mode=machine_content.mode_of(data, _mode(path, target)), is_setting=True)


def _template(tree: Path, path: Path) -> _Template:
    target = _target(tree, path)
    return _Template(tree, path.relative_to(tree).as_posix(), target, _mode(path, target))


def _rendered(entries: Iterable[File | _Template], context: Mapping[str, Any]) -> list[File]:
    settings_context = {
        name: _SettingsView(name, value) if name in _IDENTITY_ATTRIBUTES else value
        for name, value in context.items()
        if name not in _IDENTITY_VARIABLES
    }
    files = [entry.render(context, settings_context) if isinstance(entry, _Template) else entry for entry in entries]
    return sorted(filter(None, files), key=lambda file: file.path)


def _mode(source: Path, target: str) -> int:
    """Return the permissions that a file of a tree gets at its path on the machine."""
    if source.stat().st_mode & 0o100:
        return 0o755
    if _ROOT_ONLY.fullmatch(target):
        return 0o600
    return 0o644


def _walk(tree: Path) -> list[Path]:
    if not tree.is_dir():
        raise BakeError(
            "cannot read this overlay: the directory does not exist",
            where=tree,
            remedy="restore it from the repository",
        )
    paths: list[Path] = []
    for root, _, names in os.walk(tree):
        folder = Path(root)
        if folder.name != "__pycache__":  # written by Python when a program runs from the overlay
            paths += [folder / name for name in names]
    return sorted(paths)


class _Environment(Environment):
    def make_globals(self, d: Mapping[str, Any] | None) -> dict[str, Any]:
        """Return a plain dict. Jinja's ChainMap takes as long to read as a small template takes to render."""
        return {**self.globals, **(d or {})}


@cache  # also keeps the compiled templates, which all machines share
def _environment(tree: Path) -> Environment:
    environment = _Environment(  # no autoescape: the output is not HTML, and templates quote every value with a filter
        loader=FunctionLoader(partial(_source, tree)),
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        auto_reload=False,
    )
    environment.filters.update(env=env_value, unit=unit_argument, quoted=quoted, word=word, taint=_taint)
    environment.filters.update(with_fields=with_fields, with_flags=with_flags)
    environment.globals.update(USERS=USERS, CIPHERS=CIPHERS, vip_role=vip_role, addons=addons.enabled)
    environment.globals.update(virtual_ip=_virtual_ip)
    return environment


def _source(tree: Path, name: str) -> tuple[str, str, None] | None:
    """Return the text and path of a tree's template or of a snippet, as Jinja's FunctionLoader takes them."""
    for folder in (tree, tree.parent / SNIPPETS):
        path = folder.joinpath(*split_template_path(name))
        if path.is_file():
            return text_files.read(path, "the template"), str(path), None
    return None


def _render(environment: Environment, tree: Path, name: str, context: Mapping[str, Any]) -> str:
    try:
        with cpu_limit(MAX_CPU_S):
            return environment.get_template(name).render(**context)
    except BakeError:
        raise
    except Exception as error:  # a template is a program, and can fail in any way
        line = getattr(error, "lineno", None)
        trace = error.__traceback__
        while trace is not None:  # find the line in the innermost template
            if trace.tb_frame.f_code.co_filename.endswith(".j2"):
                line = trace.tb_lineno
            trace = trace.tb_next
        raise BakeError(
            f"cannot render this template: {str(error) or type(error).__name__}",
            where=Location(tree / name, line),
            remedy="correct the template, or the value in the cluster file",
        ) from error


def _taint(text: str) -> dict[str, str]:
    """Convert a taint from the form "key[=value]:Effect" to an object of the Kubernetes API."""
    key_and_value, _, effect = text.rpartition(":")
    key, _, value = key_and_value.partition("=")
    return {"key": key, "value": value, "effect": effect} if value else {"key": key, "effect": effect}
