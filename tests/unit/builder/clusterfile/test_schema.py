"""Errors in the YAML and in single values of the cluster file: their messages, places and remedies."""

import re
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from nodebake.builder.clusterfile import fields, locations, schema
from nodebake.builder.clusterfile.schema import ClusterFile
from nodebake.builder.util import portable_yaml
from nodebake.builder.util.errors import BakeError, Location
from tests.support.samples import SSH_KEY


def read(directory: Path, text: str | bytes) -> ClusterFile:
    """Read a cluster file. If it has a name, it gets its apiVersion in the last line."""
    if isinstance(text, str) and re.search("(?m)^\ufeff?name:", text):
        text += f"\napiVersion: {schema.API_VERSION}\n"
    file = directory / "c.yaml"
    file.write_bytes(text.encode() if isinstance(text, str) else text)
    return schema.read(file)[0]


def errors(directory: Path, text: str) -> list[tuple[int | None, int | None, str, str]]:
    """Return line, column, message and remedy of every error in a cluster file."""
    with pytest.raises(BakeError) as caught:
        read(directory, text)
    result = []
    for error in getattr(caught.value, "errors", [caught.value]):
        assert isinstance(error.where, Location)
        result.append((error.where.line, error.where.column, error.problem, error.remedy or ""))
    return result


# text, line, column, part of the message, part of the remedy
MISTAKES = {
    "empty": ("", 1, 1, "empty", "the example"),
    "only a comment": ("# nothing\n", 1, 1, "empty", "the example"),
    "list at the top": ("- name: a\n", 1, 1, "must begin with a key", "the example"),
    "text at the top": ("hello\n", 1, 1, "must begin with a key", "the example"),
    "not YAML": ("name: a\nnodes: [}\n", 2, 9, "invalid YAML", "brackets"),
    "a tab": ("name: a\nnetworking:\n\tpodSubnet: 10.0.0.0/16\n", 3, 1, "invalid YAML", "no tabs"),
    "a control character": ("name: a\x07b\n", 1, 8, "U+0007", "Remove"),
    "an escaped one": ('name: "a\\x07b"\n', 1, 7, "U+0007", "without that character"),
    "an escaped line end": ('name: "a\\nb"\n', 1, 7, "U+000A", "one line"),
    "a line separator": ("name: a\nmedia: {installBy: 9\u2028d}\n", 2, 21, "U+2028", "Remove"),
    "a line end in a needed list": (
        'name: a\naccess:\n  clusterAdmins: ["a\\n"]\n', 3, 19, "U+000A", "one line"
    ),
    "a line end in a key": ('name: a\n"na\\nme": b\n', 2, 1, "U+000A", "one line"),
    "reversed writing": ("name: a\u202eb\n", 1, 8, "U+202E", "Remove"),
    "duplicate key": (
        "name: a\nkubernetes: {etcd: {topology: stacked}}\nname: b\n", 3, 1, "the first is on line 1", "Remove one"
    ),
    "anchor": ("name: &x a\n", 1, 7, "anchors", "Write the value out"),
    "alias": ("name: a\nnetworking: *x\n", 2, 13, "aliases", "Write the value out"),
    "merge key": ("name: a\nnetworking:\n  <<: {dnsDomain: x}\n", 3, 3, "merge key", "Write the keys out"),
    "tag": ("name: !!str a\n", 1, 7, "tags", "Write the value out"),
    "two documents": ("name: a\n---\nname: b\n", 2, 1, "second YAML document", "---"),
    "a list as key": ("? [a]\n: b\n", 1, 3, "cannot be a key", "word"),
    "too deep": ("[" * 30 + "]" * 30, 1, 21, "deeper than 20", "brackets"),
    "yes": ("name: yes\n", 1, 7, "true or false", '"yes"'),
    "no": ("name: no\n", 1, 7, "true or false", '"no"'),
    "on": ("name: on\n", 1, 7, "true or false", '"on"'),
    "Off": ("name: Off\n", 1, 7, "true or false", '"Off"'),
    "true for text": ("name: true\n", 1, 7, "must be a string, got true", '"true"'),
    "octal": ("name: 0644\n", 1, 7, "octal", '"0644"'),
    "octal where a number is meant": ("name: a\nkubelet: {maxPods: 0110}\n", 2, 20, "octal", "leading zeros"),
    "base 60": ("name: 12:34:56\n", 1, 7, "base 60", '"12:34:56"'),
    "float": ("name: 1.10\n", 1, 7, "a number", '"1.10"'),
    "float where a number is meant": (
        "name: a\nkubelet: {maxPods: 1.10}\n", 2, 20, "whole number, got 1.10", "digits only"
    ),
    "exponent": ("name: 1e3\n", 1, 7, "a number", '"1e3"'),
    "date": ("name: 2027-02-01\n", 1, 7, "a date", '"2027-02-01"'),
    "number": ("name: 12\n", 1, 7, "must be a string, got 12", '"12"'),
    "no value": ("name:\n", 1, 6, "name has no value", "remove the key"),
    "null": ("name: a\nkubernetes: {virtualIP: null}\n", 2, 25, "virtualIP has no value", "remove the key"),
    "text for a number": ('name: a\nkubelet: {maxPods: "5x"}\n', 2, 20, "whole number", "digits only"),
    "text for a list": (
        "name: a\nnetworking: {dnsUpstream: 10.0.0.1}\n", 2, 27, "dnsUpstream must be a list", "[10.0.0.1]"
    ),
    "list for text": ("name: [a]\n", 1, 7, "must be a string, got a list", "with quotes"),
    "mapping for a list": ("name: a\npools: {a: b}\n", 2, 8, "must be a list, got a mapping", "'- '"),
    "text for a mapping": ("name: a\nnetworking: x\n", 2, 13, "must be a mapping", "key: value"),
    "unknown key": ("name: a\ninstalby: 90d\n", 2, 1, "unknown key instalby", "installBy"),
    "unknown key inside": ("name: a\nnetworking: {pod_subnet: 10.0.0.0/16}\n", 2, 14, "pod_subnet", "podSubnet"),
    "unknown key far off": ("name: a\nzzz: 1\n", 2, 1, "unknown key zzz", "Remove it. recipes/docs"),
    "number as key": ("name: a\nno: 1\n", 2, 1, "the key no needs quotes", '"no"'),
    "no name": ("kubernetes: {etcd: {topology: stacked}}\n", 1, 1, "the cluster file has no name", "Add name:"),
    "no address": ("name: a\nnodes:\n  - {name: a, role: worker}\n", 3, 5, "entry of nodes has no address", "address:"),
    "a choice": (
        "name: a\nkubernetes: {etcd: {topology: stakced}}\n",
        2, 31, 'must be stacked or external, got "stakced"', "mean stacked?"
    ),
    "a long name with dots": (f"name: a\nnodes: [{{name: {'a' * 48}.test}}]\n", 2, 16, "too long", "at most 52"),
    "an address as a node's name": ("name: a\nnodes: [{name: a.0.0.1}]\n", 2, 16, "not a DNS name", "labels"),
    "localhost with a domain": ("name: a\nnodes: [{name: localhost.test}]\n", 2, 16, "mistaken", "another"),
    "dots in a pool's name": ("name: a\npools: [{name: a.test}]\n", 2, 16, "RFC 1123 label", "lower-case"),
    "capital in a name": ("name: Ha\n", 1, 7, "capital letters", "lower-case"),
    "underscore in a name": ("name: h_a\n", 1, 7, "RFC 1123", "lower-case"),
    "a long name": (f"name: {'a' * 64}\n", 1, 7, "RFC 1123", "63"),
    "localhost": ("name: localhost\n", 1, 7, "mistaken for an address", "another"),
    "digits as a name": ('name: "12"\n', 1, 7, "mistaken for an address", "letter"),
    "host bits": ("name: a\nnetworking: {podSubnet: 10.1.2.3/16}\n", 2, 25, "CIDR notation", "10.1.0.0/16"),
    "no prefix": ("name: a\nnetworking: {podSubnet: 10.1.0.0}\n", 2, 25, "not an IPv4 network", "10.244.0.0/16"),
    "IPv6 network": ('name: a\nnetworking: {podSubnet: "fd00::/48"}\n', 2, 25, "not an IPv4", "IPv6-only clusters"),
    "IPv6 address": ("name: a\nkubernetes: {virtualIP: fe80::1}\n", 2, 25, "not an IPv4", "IPv6-only clusters"),
    "IPv6 endpoint": (
        'name: a\nkubernetes: {controlPlaneEndpoint: "[fd00::1]:6443"}\n', 2, 36, "not host:port", "IPv4"
    ),
    "address with prefix": (
        "name: a\nkubernetes: {virtualIP: 10.0.0.1/24}\n", 2, 25, "not an IPv4 address", "without prefix length"
    ),
    "no address at all": (
        "name: a\nkubernetes: {virtualIP: 10.0.0.256}\n", 2, 25, "not an IPv4 address", "192.168.10.11"
    ),
    "loopback": ("name: a\nkubernetes: {virtualIP: 127.0.0.1}\n", 2, 25, "loopback", "your own"),
    "URL as endpoint": (
        'name: a\nkubernetes: {controlPlaneEndpoint: "https://x:1"}\n', 2, 36, "is a URL", "without https://"
    ),
    "default route": (
        "name: a\nmachineNetwork: {routes: [{to: 0.0.0.0/0, via: 10.0.0.1}]}\n", 2, 32, "default route", "as gateway"
    ),
    "another pod network": (
        "name: a\nnetworking: {podNetwork: cilium}\n", 2, 26, "flannel or none", "write none, and add"
    ),
    "misspelled pod network": (
        "name: a\nnetworking: {podNetwork: flanel}\n", 2, 26, "flannel or none", "mean flannel?"
    ),
    "k0s's kube-proxy": (
        "name: a\nkubernetes: {kubeProxy: {disabled: true}}\n", 2, 26, "unknown key", "kubeProxy: false"
    ),
    "decimal mode": (
        "name: a\noperatingSystem: {files: [{path: /etc/a, source: a, permissions: 420}]}\n", 2, 66, "string", '"0644"'
    ),
    "port": ("name: a\nkubernetes: {controlPlaneEndpoint: x.y:70000}\n", 2, 36, "port", "65535"),
    "SAN": ("name: a\nkubernetes: {apiServer: {certSANs: [a_b]}}\n", 2, 37, "not a DNS name", "letters a to z"),
    "numbers as a host": (
        "name: a\nkubernetes: {apiServer: {certSANs: [1.2.3]}}\n", 2, 37, "not an IPv4", "192.168.10.11"
    ),
    "duration": ("name: a\nmedia: {installBy: 3 months}\n", 2, 20, "not a duration", "a date like 2027-02-01, or days"),
    "no such day": (
        "name: a\nmedia: {installBy: 2027-02-30}\n", 2, 20, "the date 2027-02-30 does not exist", "2027-02-01"
    ),
    "more than a century": ("name: a\ncertificates: {validity: {ca: 99999d}}\n", 2, 31, "99999d is too long", "36500d"),
    "a small number": ("name: a\nkubelet: {maxPods: 0}\n", 2, 20, "at least 1, got 0", "1 or more"),
    "a large number": ("name: a\nmachineNetwork: {mtu: 9999}\n", 2, 23, "at most 9216, got 9999", "9216 or less"),
    "credentials": ('name: a\ndownloads: {debianMirror: "http://u:p@x.y/"}\n', 2, 27, "credentials", "Remove them"),
    "no URL": ("name: a\ndownloads: {debianMirror: x.y}\n", 2, 27, "not a URL", "https://"),
    "root": (
        "name: a\naccess: {machineUsers: [{name: root, sshAuthorizedKeys: []}]}\n",
        2, 32, "system account or group", "another"
    ),
    "build's own folder": ("name: downloads\n", 1, 7, "Nodebake itself uses the directory build/downloads", "another"),
    "password in the user's name": (
        'name: a\nregistries: [{host: r.x, username: "u:p", passwordFile: p}]\n', 2, 36, "not a user name", "password"
    ),
    "a group": (
        "name: a\naccess: {machineUsers: [{name: sudo, sshAuthorizedKeys: []}]}\n",
        2, 32, "a system account or group", "another"
    ),
    "bad key": (
        "name: a\naccess: {machineUsers: [{name: x, sshAuthorizedKeys: [a b]}]}\n", 2, 55, "SSH public key", ".pub"
    ),
    "old key": (
        "name: a\naccess: {machineUsers: [{name: x, sshAuthorizedKeys: [ssh-dss AAAA]}]}\n",
        2, 55, "SSH public key", ".pub"
    ),
    "cut key": (
        f"name: a\naccess: {{machineUsers: [{{name: x, sshAuthorizedKeys: [{SSH_KEY[:60]}]}}]}}",
        2, 55, "SSH public", "whole"
    ),
}  # fmt: skip
NODE_MISTAKES = {
    "MAC": ('mac: "52:54:00:00:10"', 56, "not a MAC address", "12 hexadecimal"),
    "multicast MAC": ('mac: "01:00:5e:00:00:01"', 56, "multicast", "again"),
    "interface": ("machineNetwork: {interface: a/b}", 79, "not a network interface name", "eno1"),
    "the kubelet's flags": (
        "kubelet: {extraArgs: {}}",
        61,
        "unknown key nodes[0].kubelet.extraArgs",
        "as a field of config",
    ),
    "label's form": ('labels: {rack: "-"}', 66, "not a label value", "starting and ending"),
    "label's key": ('labels: {"a b": x}', 60, "not a Kubernetes key", "[prefix/]name"),
    "near a role": ('labels: {a.node-role.kubernetes.io/x: ""}', 60, "reserves this prefix", "node-role."),
    "restricted label": ("labels: {node-restriction.kubernetes.io/x: z}", 60, "reserves this prefix", "storage:"),
    "kubelet's label": (
        "labels: {kubernetes.io/os: linux}",
        60,
        "labels: cannot set kubernetes.io/os: Kubernetes reserves",
        "prefix of your own",
    ),
    "taint": ('taints: ["a=b"]', 60, "not a taint", "NoSchedule"),
    "Kubernetes' taint": ("taints: [node.kubernetes.io/not-ready:NoExecute]", 60, "Kubernetes itself", "your own"),
    "size": ("volumes: [{name: a, path: /srv, size: 10XB}]", 89, "not a size", "100Gi"),
    "path up": ("volumes: [{name: a, path: /srv/../x, size: 1Gi}]", 77, "not a valid volume path", "'..'"),
    "relative path": ("volumes: [{name: a, path: srv, size: 1Gi}]", 77, "not a valid volume path", "absolute"),
    "system path": ("volumes: [{name: a, path: /etc/x, size: 1Gi}]", 77, "would hide or expose /etc", "/srv"),
    "above a system path": (
        "volumes: [{name: a, path: /var/lib, size: 1Gi}]",
        77,
        "would hide or expose /var/lib/",
        "/srv",
    ),
    "far above a system path": (
        "volumes: [{name: a, path: /var, size: 1Gi}]",
        77,
        "would hide or expose /var/",
        "/srv",
    ),
    "a link to a system path": (
        "volumes: [{name: a, path: /lib64/x, size: 1Gi}]",
        77,
        "would hide or expose /lib64",
        "/srv",
    ),
    "administrators' keys": (
        "volumes: [{name: a, path: /home/admin, size: 1Gi}]",
        77,
        "would hide or expose /home",
        "/srv",
    ),
    "the pods' bridge": ("machineNetwork: {interface: cni0}", 79, "reserves the interface name", "eno1"),
    "all cards": ("machineNetwork: {interface: all}", 79, "reserves the interface name", "eno1"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_an_error_has_its_place_and_a_remedy(name: str, tmp_path: Path) -> None:
    text, line, column, message, remedy = MISTAKES[name]
    reported = errors(tmp_path, text)
    assert any(error[:2] == (line, column) and message in error[2] and remedy in error[3] for error in reported), (
        reported
    )


@pytest.mark.parametrize("name", fields.BUILD_FOLDERS)
def test_a_cluster_cannot_have_the_name_of_a_folder_of_build(name: str, tmp_path: Path) -> None:
    ((*_, message, _),) = errors(tmp_path, f"name: {name}\n")
    assert f"build/{name}" in message


def test_every_folder_of_build_is_reserved() -> None:
    """Find expressions like `build / "downloads"` in the source code."""
    root = Path(schema.__file__).parents[4]
    folder = re.compile(r"""(?:host\.build|self\.build|ROOT / "build"|\bbuild) / "([a-z-]+)\"""")
    names = {
        name
        for files in ("dodo.py", "recipes/**/*.py", "tests/conftest.py", "tests/lab/**/*.py", "tests/bench/*.py")
        for path in root.glob(files)
        for name in folder.findall(path.read_text())
    }
    # In the lab, `build` is the folder of one cluster.
    of_a_cluster = {"binaries", "disks", "nodes", "os", "payloads", "seeds"}
    assert names - of_a_cluster == set(fields.BUILD_FOLDERS)


@pytest.mark.parametrize("name", NODE_MISTAKES)
def test_an_error_in_a_node(name: str, tmp_path: Path) -> None:
    entry, column, expected, remedy = NODE_MISTAKES[name]
    text = f"name: a\nnodes:\n- {{name: a, role: worker, address: 192.168.10.11, {entry}}}\n"
    ((*place, message, advice),) = errors(tmp_path, text)
    assert place == [3, column]
    assert expected in message
    assert remedy in advice


@pytest.mark.parametrize(
    ("text", "item", "limit"),
    [
        ("machineNetwork: {nameservers: [ITEMS]}", "10.0.0.2", 32),
        ("machineNetwork: {search: [ITEMS]}", "a.test", 32),
        ("machineNetwork: {ntp: [ITEMS]}", "10.0.0.2", 32),
        ("registries: [ITEMS]", "{host: a.test}", 32),
        ("registries: [{host: a.test, mirrors: [ITEMS]}]", "'https://a.test'", 32),
        ("networking: {dnsUpstream: [ITEMS]}", "10.0.0.2", 15),
    ],
)
def test_lists_that_concern_every_machine_are_short(text: str, item: str, limit: int, tmp_path: Path) -> None:
    """Validation compares each item with each machine: 3,000 links and 3,000 machines would take 20 s."""
    read(tmp_path, f"name: a\n{text.replace('ITEMS', ', '.join([item] * limit))}\n")
    ((*_, message, _),) = errors(tmp_path, f"name: a\n{text.replace('ITEMS', ', '.join([item] * (limit + 1)))}\n")
    assert f"must have at most {limit} items, got {limit + 1}" in message


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("diskEncrypton: true", "Did you mean operatingSystem.diskEncryption?"),
        ("kubernetesVersion: v1.36.8", "Did you mean kubernetes.version?"),
        ("users: []", "Did you mean access.machineUsers?"),
        ("networking: {ntp: []}", "Did you mean machineNetwork.ntp?"),
        ("kubernetes: {kubelet: {}}", "Did you mean kubelet, at the top level of the file?"),
        (
            "nodes: [{name: a, role: etcd, address: 10.0.0.1, operatingSystem: {type: none}}]",
            "Did you mean operatingSystem.type, at the top level of the file?",
        ),
        ("type: thin", "Did you mean media.type?"),
        (
            "packages: locked",
            "Use operatingSystem.extraPackages to add some, or downloads.debianVersions to lock them.",
        ),
        ("kubelet: 5", "Write indented lines of the form key: value. Its keys: config, maxPods."),
        ("addons: {ingress: true}\naddons: {metricsServer: false}", "Merge the two into one."),
        ("kubernetes: {scheduler: {args: {}}}", "Did you mean kubernetes.scheduler.extraArgs?"),
        ("nodes: [{name: a, role: etcd, address: 10.0.0.1, mtu: 9000}]", "Did you mean nodes[0].machineNetwork.mtu?"),
        ("media: thin", "Write {type: thin}."),
        ("media.type: thin", "A dot stands for a nested key: write a.b as a: {b: VALUE}."),
    ],
)
def test_a_misplaced_key_leads_to_its_place(line: str, remedy: str, tmp_path: Path) -> None:
    assert [error[3] for error in errors(tmp_path, f"name: a\n{line}")] == [remedy]


@pytest.mark.parametrize(
    ("keys", "problem", "remedy"),
    [
        ("", "has no apiVersion", "apiVersion: nodebake/v1"),
        ("apiVersion: ", "has no value", "apiVersion: nodebake/v1"),
        ("apiVersion: k0s.k0sproject.io/v1beta1", "must be nodebake/v1", "apiVersion: nodebake/v1"),
        ("apiVersion: nodebake/v2, newKey: 1", "cannot read a cluster file of nodebake/v2", "Install a newer"),
    ],
)
def test_another_api_version_is_one_error(keys: str, problem: str, remedy: str, tmp_path: Path) -> None:
    [(*_, message, advice)] = errors(tmp_path, f"{{name: a, {keys}}}")
    assert problem in message and remedy in advice


def test_messages_do_not_mention_pydantic(tmp_path: Path) -> None:
    for text, *_ in MISTAKES.values():
        for *_, message, remedy in errors(tmp_path, text):
            words = f"{message} {remedy}".lower()
            assert not re.search("pydantic|input should|valid string|validator|python|something else", words)


def test_files_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(BakeError, match="cannot read the file: No such file"):
        schema.read(tmp_path / "missing.yaml")
    with pytest.raises(BakeError, match="cannot read the file: Is a directory"):
        schema.read(tmp_path)
    with pytest.raises(BakeError, match=r"c\.yaml:2:4: cannot read the file: .* not valid UTF-8"):
        read(tmp_path, b"name: a\n#  \xff\n")


def test_words_with_one_possible_meaning_need_no_quotes(tmp_path: Path) -> None:
    text = "name: a\nmedia: {installBy: 2027-02-01}\noperatingSystem: {swap: off}\n"
    text += "networking: {podNetwork: none, podSubnet: 10.1.0.0/16}\n"
    spec = read(tmp_path, text)
    assert spec.media.install_by == datetime(2027, 2, 1, 23, 59, 59, tzinfo=UTC)
    assert (spec.operating_system.swap, spec.networking.pod_network) == ("off", "none")
    assert spec.networking.pod_subnet == IPv4Network("10.1.0.0/16")
    assert read(tmp_path, "name: a\nmedia: {installBy: 2w}\n").media.install_by == timedelta(days=14)


def test_places_of_values_and_keys(tmp_path: Path) -> None:
    read(tmp_path, "name: a\nkubelet: {maxPods: 9}\nnodes:\n- {name: a, role: control-plane, address: 192.168.10.11}\n")
    document = locations.parse(tmp_path / "c.yaml")
    assert document.place("nodes", 0, "address") == Location(document.file, 4, 43)
    assert document.place("nodes", 0, "address", key=True) == Location(document.file, 4, 34)
    assert document.place("nodes", 0, "subnet") == Location(document.file, 4, 3)  # not in the file: its node
    assert document.contains("nodes", 0, "address")
    assert not document.contains("nodes", 0, "subnet")


def test_a_byte_order_mark_is_allowed(tmp_path: Path) -> None:
    assert read(tmp_path, "\ufeffname: a\n").name == "a"


def test_columns_count_characters(tmp_path: Path) -> None:
    ((line, column, *_),) = errors(tmp_path, 'nodes: []\nname: "ää"\npools: {ü: 1}\n')[:1]
    assert (line, column) == (2, 7)


@pytest.mark.parametrize("text", ["10.96", "+1", "0x1F", "0o17", "1_000", ".5", ".inf", "~", "Null", "Yes", "y", "-0"])
def test_bare_words_that_readers_take_for_something_else(text: str, tmp_path: Path) -> None:
    (tmp_path / "x.yaml").write_text(f"a: {text}\n")
    assert isinstance(locations.parse(tmp_path / "x.yaml").root.value["a"], portable_yaml.AmbiguousScalar)


@pytest.mark.parametrize(
    "text", ["10.0.0.1", "10.0.0.0/8", "90d", "802.3ad", "off-line", "none", "1.2.3", "e*", "node"]
)
def test_bare_words_that_are_text(text: str, tmp_path: Path) -> None:
    (tmp_path / "x.yaml").write_text(f"a: {text}\n")
    assert locations.parse(tmp_path / "x.yaml").root.value == {"a": text}


def test_a_node_whose_name_begins_like_a_pool_has_its_own_entry(tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text("nodes: [{name: control}, {name: gpu-large}]\npools: [{name: gpu}]\n")
    document = locations.parse(file)
    assert document.entry_of("gpu-large") == ("nodes", 1)
    assert document.entry_of("gpu-1") == ("pools", 0)
    assert document.entry_of("") == ()
