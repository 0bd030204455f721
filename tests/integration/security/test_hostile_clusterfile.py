"""A malicious cluster file. Any text in any field is either refused with one clear error, or arrives on the machines as
exactly that text.

The tests render the files of all machines twice: from a harmless cluster file, and from one with another text in one
field. A parser for each format (reading.py) reads the files. The results may differ only in that text, not in a key,
line, directive, word or path.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, fields, is_dataclass, replace
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nodebake.builder.artifacts import node, seed
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.clusterfile import fields as cluster_fields
from nodebake.builder.clusterfile import validation
from nodebake.builder.clusterfile.fields import taint
from nodebake.builder.credentials import certificates, store
from nodebake.builder.formats import targz
from nodebake.builder.model import distribution
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.files import File
from nodebake.builder.render import overlays
from nodebake.builder.sources import components
from nodebake.builder.util.errors import BakeError, BakeErrors, Location
from nodebake.protocol.updates.generation import Generation, Lineage
from tests.support import samples
from tests.support.builder import artifacts, reading
from tests.support.builder.artifacts import ADDON_IMAGES
from tests.support.security.certificates import private_ca

NOW = datetime(2026, 11, 23, 12, tzinfo=UTC)
IMAGES = {"pause": "registry.k8s.io/pause:3.10.2", "coredns": "registry.k8s.io/coredns/coredns:v1.14.6"}
IMAGES |= {name: f"nodebake.local/{name}:v1" for name in ADDON_IMAGES.split()}
Loc = tuple[str | int, ...]

# Each text occurs only once, and in no other file of a machine.
SHARED: dict[str, Any] = {
    "apiVersion": "nodebake/v1",
    "name": "q-cluster",
    "networking": {"dnsDomain": "q-domain.test", "dnsUpstream": ["192.168.10.252:5353"]},
    "kubernetes": {
        "controlPlaneEndpoint": "q-endpoint.test:7443",
        "apiServer": {"certSANs": ["q-san.test"]},
        "virtualIP": "192.168.10.251",
    },
    "machineNetwork": {
        "subnet": "192.168.10.0/24",
        "gateway": "192.168.10.254",
        "nameservers": ["192.168.10.253"],
        "search": ["q-search.test"],
        "ntp": ["q-time.test"],
    },
    "media": {"payloadServer": "http://q-payloads.test:8080/q"},
    "downloads": {
        "debianMirror": "http://q-debian.test/debian",
        "debianSecurityMirror": "http://q-security.test/debian",
    },
    "addons": {"storageClasses": ["q-class"], "localStorage": "/srv/q-claims"},
    "monitoring": {"namespace": "q-monitoring"},
    "access": {"machineUsers": [{"name": "q_user", "sshAuthorizedKeys": [samples.SSH_KEY]}]},
    "registries": [
        {
            "host": "q-registry.test:5000",
            "ca": "ca.pem",
            "username": "q-puller",
            "passwordFile": "password",
            "machinesPull": "missing",
        },
        {"host": "q-mirrored.test", "mirrors": ["https://q-mirror.test/q"]},
    ],
    "images": [f"q-images.test/q:1@sha256:{'0123456789abcdef' * 4}"],
    "extraObjects": ["objects.yaml"],
    "nodes": [
        {
            "name": "q-control",
            "role": "control-plane",
            "address": "192.168.10.11",
            "extraNetworks": [{"subnet": "10.30.0.0/24", "address": "10.30.0.11"}],
            "mac": "52:54:00:00:10:0b",
            "machineNetwork": {"interface": "q-card"},
            "serial": "Q-SERIAL",
        },
        {
            "name": "q-worker",
            "role": "worker",
            "media": {"type": "thin"},
            "denied": True,
            "address": "192.168.10.21",
            "mac": "52:54:00:00:10:15",
            "machineNetwork": {"interface": "q-link"},
            "labels": {"q-label.test/q-key": "q-value"},
            "taints": ["q-taint=q-tainted:NoSchedule"],
            "storage": "q-storage",
            "volumes": [{"name": "q-volume", "path": "/srv/q-path", "size": "77Gi"}],
        },
    ],
    "pools": [
        {
            "name": "q-pool",
            "role": "worker",
            "count": 1,
            "firstAddress": "192.168.10.31",
            "macs": ["52:54:00:00:10:1f"],
            "serials": ["Q-NUMBER"],
        }
    ],
}
BALANCED = {
    **SHARED,
    "kubernetes": {**SHARED["kubernetes"], "loadBalancer": "nodes", "etcd": {"topology": "external"}},
    "nodes": [
        *SHARED["nodes"],
        {"name": "q-member", "role": "etcd", "address": "192.168.10.41", "machineNetwork": {"interface": "q-nic"}},
        {
            "name": "q-balancer",
            "role": "load-balancer",
            "address": "192.168.10.51",
            "machineNetwork": {"interface": "q-eth"},
        },
    ],
}
CLUSTERS = {"shared": SHARED, "balanced": BALANCED}


def write_named_files(folder: Path) -> None:
    """Write the files that the cluster files name."""
    private_ca(folder, "registry.example")
    (folder / "password").write_text("hunter2\n")
    (folder / "objects.yaml").write_text("apiVersion: q.invalid/v1\nkind: Thing\nmetadata: {name: q}\n")


def slots(tree: Any, loc: Loc = ()) -> Iterator[Loc]:
    """Yield the place of every text. A place that ends with "[key]" is that of a label's key."""
    if isinstance(tree, dict):
        for key, value in tree.items():
            yield from slots(value, (*loc, key))
            if loc[-1:] == ("labels",):
                yield (*loc, key, "[key]")
    elif isinstance(tree, list):
        for at, value in enumerate(tree):
            yield from slots(value, (*loc, at))
    else:
        yield loc


def at(tree: Any, loc: Loc) -> Any:
    """Return the value at loc. Raises KeyError, IndexError or TypeError if there is none."""
    for step in loc:
        tree = tree[step]
    return tree


def with_text(tree: Any, loc: Loc, text: Any) -> Any:
    """Return a copy of the tree with this text at loc."""
    if not loc:
        return text
    if loc[1:] == ("[key]",):
        return {text if key == loc[0] else key: value for key, value in tree.items()}
    if isinstance(tree, dict):
        return {key: with_text(value, loc[1:], text) if key == loc[0] else value for key, value in tree.items()}
    return [with_text(value, loc[1:], text) if place == loc[0] else value for place, value in enumerate(tree)]


class Bare(str):
    """A text that is written to the file without quotes."""


def to_yaml(tree: Any, indent: str = "") -> str:
    """Return block-style YAML. Texts have quotes and JSON's escapes."""
    if isinstance(tree, dict):
        return "".join(f"{indent}{scalar(key)}:{value_to_yaml(value, indent)}" for key, value in tree.items())
    return "".join(f"{indent}-{value_to_yaml(value, indent)}" for value in tree)


def value_to_yaml(value: Any, indent: str) -> str:
    return f"\n{to_yaml(value, indent + '  ')}" if isinstance(value, (dict, list)) else f" {scalar(value)}\n"


def scalar(value: Any) -> str:
    return str(value) if isinstance(value, Bare) else json.dumps(value, ensure_ascii=False)


SLOTS = [
    pytest.param(name, loc, id=f"{name}: {'.'.join(map(str, loc))}")
    for name, tree in CLUSTERS.items()
    for loc in slots(tree)
    if name == "shared" or loc not in set(slots(SHARED))
]

# ---- malicious texts

WORDS = (
    "yes",
    "no",
    "on",
    "off",
    "y",
    "n",
    "null",
    "~",
    "true",
    "1e3",
    "0x1",
    "0o17",
    "017",
    "1_0",
    "12:30",
    "1.5",
    "-1",
    "12e03",
    ".5",
    "2027-02-01",
    "nan",
    ".inf",
    "=",
    "<<",
    "?",
    "-",
    "0",
    "00",
    "1",
    "1.e+3",
    "6e6",
    "0b1",
    "default",
    "all",
    "lo",
    "localhost",
    "server",
    "defaults",
    "*",
    ".",
    "..",
    "self",
    "none",
    "any",
)
CLOUD_INIT_FILES = ("user-data", "meta-data", "network-config")  # the files of a seed that cloud-init reads
PIECES = (
    "\n",
    "\r",
    "\r\n",
    "\0",
    "\t",
    " ",
    "\x0b",
    "\x1b[2J",
    "\x7f",
    "\x85",
    "\u2028",
    "\u2029",
    "\ufeff",
    "\u202e",
    "\u00a0",
    "\u200b",
    "\u0130",
    "\u212a",
    "\uff11",
    "\u0663",
    "\U0001f600",
    "\ud7ff",
    "\ufffe",
    "'",
    '"',
    "\\",
    "`id`",
    "$(id)",
    "$HOME",
    "${IFS}",
    "$$",
    ";",
    "&",
    "|",
    ">",
    "<",
    "!",
    "#",
    " #",
    ": ",
    "%",
    "%h",
    "%%",
    "{{ cluster.file }}",
    "{%",
    "{#",
    "@INTERFACE@",
    "*a",
    "&a",
    "!!int 1",
    "- ",
    "? ",
    "\n---\n",
    "[",
    "]",
    "{",
    "}",
    ",",
    "=",
    "@",
    "/",
    "//",
    "..",
    "../",
    "/../",
    "/./",
    "~",
    "^",
    "?",
    "(",
    ")",
    "\\n",
    "%0a",
    "--",
    "-rf",
    "--flag=x",
    "\nExecStart=/bin/id\n",
    "\n[Service]\n",
    "'\nX='1",
    "\nserver x 1.2.3.4:1",
    "}\n",
    "a" * 64,
    "a" * 260,
    "1" * 30,
    ":1",
    ":99999",
    ":0x1",
    "/32",
    ",x=y",
    "=x",
    ":NoExecute",
    "://",
    "?x",
    "#x",
)

ALWAYS = (
    "\n",
    "\0",
    "\x85",
    "\u2028",
    "\U00010000",
    "'",
    '"',
    "\\",
    "$(id)",
    "{{ 1 }}",
    "%n",
    " #",
    ": ",
    " ",
    ",x=y",
    "*",
)


def hostile(harmless: str) -> st.SearchStrategy[str]:
    """Return a strategy for malicious texts, some of which contain parts of the harmless text."""
    piece = st.one_of(st.sampled_from(PIECES), st.sampled_from(WORDS), st.characters(exclude_categories=["Cs"]))
    place = st.integers(0, len(harmless))
    return st.one_of(
        st.sampled_from(WORDS),
        st.tuples(place, place, piece).map(lambda cut: harmless[: min(cut[:2])] + cut[2] + harmless[max(cut[:2]) :]),
        st.tuples(st.sampled_from(WORDS), piece).map("".join),
        st.lists(piece, min_size=1, max_size=3).map("".join),
        st.text("abcxyz0159-._e", min_size=1, max_size=12),
    )


# ---- the files of the machines


def load(tree: Any, folder: Path) -> Cluster:
    file = folder / "c.yaml"
    file.write_text(to_yaml(tree), encoding="utf-8")
    return validation.load(file, now=NOW)


@dataclass(frozen=True)
class Harmless:
    """A cluster file without malicious texts, and the contents of its machines' files."""

    tree: dict[str, Any]
    folder: Path
    cluster: Cluster
    secrets: store.Secrets
    machines: dict[str, Any]


@pytest.fixture(scope="module", autouse=True)
def _read_sources_once() -> Iterator[None]:
    """Keep the lists of components and templates, which are the same for each of the many clusters."""
    walk = overlays._walk
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(components, "load_components", components.load_components().copy)
        patch.setattr(overlays, "_walk", cache(lambda tree: list(walk(tree))))
        patch.setattr(overlays, "_target", cache(overlays._target))
        patch.setattr(overlays, "_template", cache(overlays._template))
        yield


@pytest.fixture(scope="module")
def harmless(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Harmless]:
    result = {}
    for name, tree in CLUSTERS.items():
        folder = tmp_path_factory.mktemp(name)
        write_named_files(folder)
        cluster = load(tree, folder)
        secrets = artifacts.secrets(folder, cluster)
        result[name] = Harmless(tree, folder, cluster, secrets, contents(cluster, secrets))
    return result


def renamed(secrets: store.Secrets, before: Cluster, after: Cluster) -> store.Secrets:
    """Return the same secrets for machines with other names."""
    names = {old.name: new.name for old, new in zip(before.nodes, after.nodes, strict=True)}
    keys = {(names.get(owner, owner), profile): key for (owner, profile), key in secrets.leaf_keys.items()}
    tokens = {names.get(owner, owner): token for owner, token in secrets.tokens.items()}
    update_keys = {names.get(owner, owner): key for owner, key in secrets.update_keys.items()}
    return replace(secrets, update_keys=update_keys, leaf_keys=keys, tokens=tokens)


def contents(cluster: Cluster, secrets: store.Secrets) -> dict[str, Any]:
    """Return the parsed content of every file on every machine, by machine or role and path."""
    return {place: reading.content(file) for place, file in render(cluster, secrets).items()}


# The cluster file does not affect the programs, and the lists of settings have only digests.
NOT_COMPARED = re.compile(r"/usr/local/.*|/etc/nodebake/(node-)?settings")


def render(cluster: Cluster, secrets: store.Secrets) -> dict[str, File]:
    """Return every file on every machine that depends on the cluster file, by machine or role and path."""
    files_of: dict[str, list[File]] = {}
    for role, _ in cluster.payloads:
        files = node.settings(cluster, role, IMAGES)
        files_of[role] = [file for file in files if not NOT_COMPARED.fullmatch(file.path)]
    for number, machine in enumerate(cluster.nodes):
        documents = seed.documents(cluster, machine, secrets, sha256="0" * 64)
        fetch = distribution.fetch(cluster, machine, size=1)
        files_of[str(number)] = [
            *node.own_files(
                cluster, machine, secrets, NOT_BUILT, fetch=fetch, image=IMAGES, lineage=Lineage(Generation(7))
            ),
            *(File(name, data=data) for name, data in documents.items() if name in CLOUD_INIT_FILES),
        ]
    files_of["admin"] = [
        File(f"/etc/kubernetes/{name}.conf", data=certificates.admin_conf(cluster, secrets, name))
        for name in cluster.admins
    ]
    for files in files_of.values():
        targz.checked(file for file in files if file.path.startswith("/"))
    return {f"{owner} {file.path}": file for owner, files in files_of.items() for file in files}


# ---- texts in the cluster file

ADDRESSES = (
    "address",
    "dnsUpstream",
    "firstAddress",
    "gateway",
    "nameservers",
    "subnet",
    "virtualIP",
)
CHOICES = ("count", "denied", "loadBalancer", "role", "topology", "type")
FILES = ("ca", "extraObjects", "passwordFile")


def usual_spelling(loc: Loc, text: str) -> str:
    """Return the spelling in which the machines get an accepted text."""
    match [step for step in loc if isinstance(step, str)]:
        case [*_, "dnsDomain" | "controlPlaneEndpoint" | "certSANs" | "search" | "ntp" | "host"] | [
            "nodes" | "pools",
            "name",
        ]:
            return re.sub(r"\.(?=:|$)", "", text.lower())
        case [*_, "payloadServer" | "mirrors"]:
            return "/".join([*map(str.lower, text.split("/")[:3]), *text.split("/")[3:]])
        case [*_, "mac" | "macs"]:
            return cluster_fields.mac(text)
        case [*_, "size"]:
            return cluster_fields.quantity(text)
        case [*_, "path" | "localStorage"]:
            return text.removesuffix("/")
    return text


def expected(loc: Loc, new: str, before: Harmless, after: Cluster) -> dict[str, Any] | None:
    """Return the expected contents on the machines, or None if a valid value of this field also changes other values.

    loc: the place in the cluster file that has the text `new`.
    """
    new = usual_spelling(loc, new)
    old = loc[-2] if loc[-1] == "[key]" else at(before.tree, loc)
    key = next(step for step in reversed(loc) if isinstance(step, str) and step != "[key]")
    swapped = {str(old): new}
    match key:
        case _ if key in ADDRESSES:
            assert set(new) <= set("0123456789./:")
            return None
        case _ if key in CHOICES:
            assert re.fullmatch("[A-Za-z0-9.-]+", new)
            return None
        case _ if key in FILES:
            assert (before.folder / new).resolve().parent == before.folder.resolve()
            swapped = {}
        case "images" if new.startswith((".", "/")):
            swapped = {}
        case "controlPlaneEndpoint" | "certSANs" if re.fullmatch("[0-9.:]+", new):
            return None
        case "controlPlaneEndpoint":
            endpoint = after.control_plane_endpoint
            assert endpoint is not None and new in (endpoint.host, str(endpoint))
            swapped = {str(before.cluster.control_plane_endpoint): str(endpoint), "q-endpoint.test": endpoint.host}
        case "localStorage" if after.local_storage is None:
            return None
        case "interface" if set(new) & set("*?"):
            swapped = {str(old): "nic0"}  # with a MAC address, a pattern is not used as a name
        case "payloadServer":
            swapped = {str(old): new.rstrip("/")}
        case "taints":
            swapped = {taint(str(old)): taint(new)}  # in the inventory
    result: dict[str, Any] = reading.replaced(before.machines, swapped)
    if key == "taints":
        subject, _, effect = new.rpartition(":")
        word, _, value = subject.partition("=")
        ((kubelet,),) = [
            result[path] for path in result if path.endswith("10-node.conf") and "q-taint" in str(result[path])
        ]
        kubelet["registerWithTaints"] = [{"key": word, **({"value": value} if value else {}), "effect": effect}]
    if key == "interface" and set(new) & set("*?") and "mac" not in at(before.tree, loc[:2]):
        result[f"{loc[1]} network-config"][0]["ethernets"]["nic0"]["match"] = {"name": new}
        result[f"{loc[1]} /etc/nodebake/network.json"]["network"]["ethernets"]["nic0"]["match"] = {"name": new}
    if key == "mirrors" and re.search("/v2(/|$)", new):
        for path in result:
            if path.endswith("/hosts.toml"):
                result[path]["host"][new]["override_path"] = True
    return result


def check_error(error: BakeError, file: Path) -> None:
    """Check that there is one error, with its place, and that it is safe to print on a terminal."""
    (single,) = error.errors if isinstance(error, BakeErrors) else (error,)
    assert isinstance(single.where, Location) and single.where.file == file
    assert single.where.line and single.where.column and single.remedy
    assert all(char.isprintable() or char == "\n" for char in str(error))
    assert len(str(error)) < 1500


def check_text(loc: Loc, text: str, before: Harmless) -> None:
    """Check that the text at loc is refused, or that the machines get exactly this text."""
    tree = with_text(before.tree, loc, text)
    file = before.folder / "c.yaml"
    try:
        after = load(tree, before.folder)
    except BakeError as error:
        check_error(error, file)
        return
    assert "\n" not in text
    wanted = expected(loc, text, before, after)
    if wanted is not None:
        actual = contents(after, renamed(before.secrets, before.cluster, after))
        assert reading.replaced(actual, {}) == wanted


@pytest.mark.parametrize("name", CLUSTERS)
def test_each_text_of_the_harmless_file_is_unique(name: str, harmless: dict[str, Harmless]) -> None:
    """Each text is on the machines, and no text is part of another. The tests below depend on this."""
    before = harmless[name]
    texts = [str(loc[-2] if loc[-1] == "[key]" else at(before.tree, loc)) for loc in slots(before.tree)]
    marked = [text for text in texts if re.match("(https?://)?q[-_]", text, re.IGNORECASE)]
    assert len(marked) > 25
    assert [(text, other) for text in marked for other in marked if text in other and text is not other] == []
    machines = str(before.machines)
    assert [text for text in marked if text.split("=")[0] not in machines] == [
        text for text in marked if re.search("q-(debian|security|images)", text)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "loc"), SLOTS)
def test_any_text_in_a_field(name: str, loc: Loc, harmless: dict[str, Harmless]) -> None:
    before = harmless[name]
    harmless_text = str(loc[-2] if loc[-1] == "[key]" else at(before.tree, loc))

    @settings(max_examples=5, database=None)
    @given(text=hostile(harmless_text))
    def check(text: str) -> None:
        check_text(loc, text, before)

    for piece in ALWAYS:
        check = example(harmless_text[:3] + piece + harmless_text[3:])(check)
    check()


FIELDS: tuple[Loc, ...] = (
    ("name",),
    ("networking", "dnsDomain"),
    ("addons", "storageClasses", 0),
    ("access", "machineUsers", 0, "name"),
    ("nodes", 0, "name"),
    ("machineNetwork", "search", 0),
    ("nodes", 0, "machineNetwork", "interface"),
    ("nodes", 0, "serial"),
    ("nodes", 1, "storage"),
    ("nodes", 1, "labels", "q-label.test/q-key"),
    ("nodes", 1, "volumes", 0, "name"),
    ("pools", 0, "name"),
)


@pytest.mark.slow
@pytest.mark.parametrize("word", sorted(set(WORDS)))
def test_words_with_a_special_meaning(word: str, harmless: dict[str, Harmless]) -> None:
    """The word is in all fields that accept it at the same time."""
    before = harmless["shared"]
    tree = before.tree
    swapped = {}
    for loc in FIELDS:
        try:
            load(with_text(tree, loc, word), before.folder)
        except BakeError:
            continue
        tree = with_text(tree, loc, word)
        swapped[str(at(before.tree, loc))] = usual_spelling(loc, word)
    after = load(tree, before.folder)
    actual = contents(after, renamed(before.secrets, before.cluster, after))
    assert reading.replaced(actual, {}) == reading.replaced(before.machines, swapped)


def as_read(tree: Any) -> Any:
    """Return the tree as a YAML reader that reads every scalar as text."""
    if isinstance(tree, dict):
        return {key: as_read(value) for key, value in tree.items()}
    if isinstance(tree, list):
        return [as_read(value) for value in tree]
    return tree if isinstance(tree, str) else json.dumps(tree)


@pytest.mark.slow
@settings(max_examples=80, database=None)
@given(data=st.data())
def test_any_text_without_quotes(data: st.DataObject, harmless: dict[str, Harmless]) -> None:
    """An accepted text means the same to every YAML reader."""
    before = harmless["shared"]
    loc = data.draw(st.sampled_from(list(slots(SHARED))))
    key = loc[-1] == "[key]"
    text = data.draw(hostile(str(loc[-2] if key else at(before.tree, loc))))
    tree = with_text(before.tree, loc, Bare(text))
    try:
        after = load(tree, before.folder)
    except BakeError as error:
        errors = error.errors if isinstance(error, BakeErrors) else (error,)
        assert all(
            isinstance(single.where, Location) and single.where.line and single.where.column for single in errors
        )
        assert all(char.isprintable() or char == "\n" for char in str(error))
        return
    try:
        read = yaml.load(to_yaml(tree), Loader=yaml.BaseLoader)  # noqa: S506 - it creates only texts
    except yaml.scanner.ScannerError:
        assert "\t" in text  # YAML allows tabs around a value, but PyYAML's scanner does not
        return
    try:
        (parsed_text,) = at(read, loc[:-2]) if key else (at(read, loc),)
    except LookupError, TypeError, ValueError:
        return  # the text has changed the structure of the file
    if read == as_read(with_text(before.tree, loc, parsed_text)):
        wanted = expected(loc, parsed_text, before, after)
        if wanted is not None:
            actual = contents(after, renamed(before.secrets, before.cluster, after))
            assert reading.replaced(actual, {}) == wanted


# ---- texts that validation has not checked


def replace_text(tree: Any, old: str, new: str) -> Any:
    """Return the same model with another text, without the rules of the cluster file."""
    if isinstance(tree, str):
        return tree.replace(old, new)
    if isinstance(tree, tuple):
        items = [replace_text(item, old, new) for item in tree]
        return type(tree)(*items) if hasattr(tree, "_fields") else tuple(items)
    if is_dataclass(tree) and not isinstance(tree, type):
        return replace(
            tree, **{field.name: replace_text(getattr(tree, field.name), old, new) for field in fields(tree)}
        )
    return tree


UNCHECKED = (
    "q-cluster",
    "q-domain.test",
    "q-endpoint.test",
    "q-san.test",
    "q-search.test",
    "q-time.test",
    "192.168.10.252",
    "http://q-payloads.test:8080/q",
    "q-class",
    "q_user",
    samples.SSH_KEY,
    "q-registry.test:5000",
    "q-puller",
    "https://q-mirror.test/q",
    "q-control",
    "52:54:00:00:10:0b",
    "q-card",
    "Q-SERIAL",
    "q-worker",
    "q-link",
    "q-label.test/q-key",
    "q-value",
    "q-storage",
    "q-volume",
    "/srv/q-path",
    "77Gi",
    "q-pool",
    "Q-NUMBER",
)

# Characters that only validation can refuse, by field.
NOT_QUOTED = {
    "q-puller": {":"},  # ends the user name, and cannot be quoted (RFC 7617)
}


@pytest.mark.slow
@pytest.mark.parametrize("old", UNCHECKED)
def test_templates_quote_text_that_no_rule_has_checked(old: str, harmless: dict[str, Harmless]) -> None:
    """Templates do not depend on the rules of the cluster file: text that they cannot write is an error."""
    before = harmless["shared"]

    @settings(max_examples=3, database=None)
    @given(new=hostile(old))
    def check(new: str) -> None:
        if set(new) & NOT_QUOTED.get(old, set()):
            return
        after = replace_text(before.cluster, old, new)
        try:
            files = render(after, renamed(before.secrets, before.cluster, after))
        except BakeError, ValueError:
            return
        actual = {place: reading.content(file) for place, file in files.items()}
        swapped = {old: new.rstrip("/")} if old.startswith("http:") else {old: new}
        wanted = reading.replaced(before.machines, swapped)
        for path, content in wanted.items():
            if path.endswith("hosts.toml") and old.startswith("https:") and re.search("/v2(/|$)", new):
                content["host"][new]["override_path"] = True
        assert reading.replaced(actual, {}) == wanted

    for piece in ALWAYS:
        check = example(old[:3] + piece + old[3:])(check)
    check()
