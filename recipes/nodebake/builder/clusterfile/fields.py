"""Parse the texts of the cluster file. Each function returns a value, or raises Malformed with a remedy."""

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address, IPv4Network
from typing import Final
from urllib.parse import urlsplit

from nodebake.builder.model import kubernetes
from nodebake.builder.model.cluster import ROLE_LABEL, AddressRange, Endpoint
from nodebake.builder.model.files import USERS
from nodebake.builder.util.portable_yaml import AmbiguousScalar
from nodebake.protocol.backups import intervals
from nodebake.protocol.images import image_names
from nodebake.protocol.machine.data_disks import SERVICE_FOLDERS

_NEEDS_IPV4: Final = "Use IPv4 here: IPv6-only clusters are not supported. To add IPv6, see recipes/docs/networks.md."
# Accounts and groups of Debian (base-passwd, systemd, openssh, cloud images). Nobody may take over an account, and
# an account's files would belong to the group of its name.
_SYSTEM_USERS: Final = frozenset(
    (
        "daemon",
        "bin",
        "sys",
        "sync",
        "games",
        "man",
        "lp",
        "mail",
        "news",
        "uucp",
        "proxy",
        "www-data",
        "backup",
        "list",
        "irc",
        "_apt",
        "nobody",
        "sshd",
        "messagebus",
        "polkitd",
        "haproxy",
        "keepalived_script",
        "systemd-network",
        "systemd-resolve",
        "systemd-timesync",
        *USERS,
        "adm",
        "tty",
        "disk",
        "kmem",
        "dialout",
        "fax",
        "voice",
        "cdrom",
        "floppy",
        "tape",
        "sudo",
        "audio",
        "dip",
        "operator",
        "src",
        "shadow",
        "utmp",
        "video",
        "sasl",
        "plugdev",
        "staff",
        "users",
        "nogroup",
        "systemd-journal",
        "input",
        "kvm",
        "render",
        "sgx",
        "netdev",
        "crontab",
        "_ssh",
    )
)
# A volume here, or in a directory above, would hide, fill or expose files that the machine needs.
_SYSTEM_PATHS: Final = (
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/home",
    "/lib",
    "/lib32",
    "/lib64",
    "/libx32",
    "/opt/nodebake",
    "/proc",
    "/root",
    "/run",
    "/sbin",
    "/sys",
    "/tmp",  # noqa: S108 - nothing is written there
    "/usr",
    "/var/lib/nodebake-blobs",
    "/var/lib/nodebake-generations",
    "/var/usrlocal",
    *(f"/var/{name}" for name in ("backups", "cache", "local", "lock", "log", "mail", "opt", "run", "spool", "tmp")),
    "/var/lib/etcd.img",
    *(f"/var/lib/{name}" for name in ("apt", "cloud", "cni", "containerd", "dbus", "dpkg", "etcd", "kubelet")),
    *(f"/var/lib/{name}" for name in ("kube-controller-manager", "nodebake", "polkit-1", "private", "sudo", "systemd")),
)
# Folders of build/ that are not a cluster's. Clusters have folders with their names.
BUILD_FOLDERS: Final = ("apt", "bench", "downloads", "lab", "tests", "updates")
_RESERVED: Final = tuple(
    (IPv4Network(block), purpose)
    for block, purpose in (
        ("0.0.0.0/8", "hosts without an address"),
        ("127.0.0.0/8", "loopback addresses"),
        ("169.254.0.0/16", "link-local addresses"),
        ("224.0.0.0/4", "multicast"),
        ("240.0.0.0/4", "future use"),
    )
)
LONGEST: Final = timedelta(days=36_500)
LONGEST_CERTIFIED_NAME: Final = 64 - len("system:node:")  # of a common name (RFC 5280, ub-common-name)
_LABEL: Final = "[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?"
_LABEL_VALUE: Final = "[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?"
_COMPONENT: Final = r"[a-z0-9]+([._-]+[a-z0-9]+)*"
_REPOSITORY: Final = rf"{_COMPONENT}(/{_COMPONENT})*"
_DIGEST: Final = "@sha256:[0-9a-f]{64}"
_IMAGE_NAME: Final = rf"([^/@]+)/{_REPOSITORY}(:[A-Za-z0-9_][A-Za-z0-9_.-]{{0,127}})?({_DIGEST})?"


class Malformed(ValueError):
    """A text that does not have the format of its field.

    Args:
        remedy: What to write instead, as an imperative.
    """

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(problem)
        self.problem = problem
        self.remedy = remedy


def _pattern(pattern: str, noun: str, remedy: str) -> Callable[[str], str]:
    """Return a parser that accepts the texts that match a pattern."""
    compiled = re.compile(pattern)

    def parse(text: str) -> str:
        if not compiled.fullmatch(text):
            raise Malformed(f"{_quote(text)} is not {noun}", remedy)
        return text

    return parse


def _quote(text: str) -> str:
    """Return the text in quotes, shortened to fit on one line."""
    return f'"{text}"' if len(text) <= 60 else f'"{text[:57]}..."'


_WORD: Final = "Use at most 63 {}, starting and ending with a letter or digit."
label_value = _pattern(f"({_LABEL_VALUE})?", "a label value", _WORD.format("letters, digits, '-', '_' and '.'"))
_SERIAL: Final = "[A-Za-z0-9]([A-Za-z0-9 ._:/+#()-]{0,126}[A-Za-z0-9._:/+#()-])?"
serial = _pattern(_SERIAL, "a serial number", "Use the output of `dmidecode -s system-serial-number`.")
disk_model = _pattern("[!-~]([ -~]{0,126}[!-~])?", "a disk model", "Use the model that `lsblk -o NAME,MODEL` prints.")
disk_serial = _pattern(
    _SERIAL, "a serial number", "Use the serial number that the installer or `lsblk -o NAME,SERIAL` prints."
)
_CARD_REMEDY: Final = "Use a value like eno1, with at most 15 characters."
_link_name = _pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,14}", "a network interface name", _CARD_REMEDY)
_interface_name = _pattern("[A-Za-z0-9][A-Za-z0-9._*?-]{0,14}", "a network interface name", _CARD_REMEDY)
flag_name = _pattern("[a-z][a-z0-9-]*", "a flag name", "Use a value like event-ttl, without leading dashes.")


def link_name(text: str) -> str:
    return interface_name(_link_name(text))


def interface_name(text: str) -> str:
    """Parse the name of a network interface, or a pattern."""
    if text in ("all", "default", "lo", "cni0", "flannel.1", "flannel-v6.1"):
        raise Malformed(f"the kernel or the pod network reserves the interface name {text}", _CARD_REMEDY)
    return _interface_name(text)


def quantity(text: str) -> str:
    """Parse a size such as 100Gi, 100 GiB or 500GB, and return it as Kubernetes writes it."""
    match = re.fullmatch(r"((?:0|[1-9][0-9]{0,14})(?:\.[0-9]{1,9})?) ?([KMGTPE]i|[kKMGTPE])?B?", text)
    if not match or not float(match[1]):
        raise Malformed(f"{_quote(text)} is not a size in a known unit", "Use a value like 100Gi or 500G.")
    return match[1] + ("k" if match[2] == "K" else match[2] or "")


def flag_value(value: object) -> str:
    """Return the value of a flag as it is written."""
    if isinstance(value, dict | list):
        raise Malformed(
            "the value of a flag cannot be a list or a mapping", 'Use a single string, like "a,b" or "a=true".'
        )
    if isinstance(value, AmbiguousScalar):
        if value.meaning == "nothing":
            raise Malformed("the flag has no value", 'Write true, or "" for an empty string.')
        return value.raw
    return str(value).lower() if isinstance(value, bool) else str(value)


def kubernetes_version(text: str) -> str:
    """Parse a release or a release candidate of a supported minor version, such as v1.36.8 or v1.38.0-rc.0."""
    match = re.fullmatch(r"[vV]?([0-9]+\.[0-9]+)\.(0-rc\.)?(0|[1-9][0-9]{0,3})", text)
    if match is None:
        remedy = "Write v and three numbers, like v1.36.8, or a release candidate, like v1.38.0-rc.0."
        raise Malformed(f"{_quote(text)} is not a Kubernetes release", remedy)
    supported = [minor.name for minor in kubernetes.SUPPORTED]
    if match[1] not in supported:
        remedy = f"Write a release of {', '.join(supported[:-1])} or {supported[-1]}."
        raise Malformed(f"this version of Nodebake does not support Kubernetes {match[1]}", remedy)
    return f"v{text.lstrip('vV')}"


def not_empty(text: str) -> str:
    if not text.strip():
        raise Malformed("the value is empty", "Write a value, or remove the key.")
    return text


def country(text: str) -> str:
    if not re.fullmatch("[A-Za-z]{2}", text):
        raise Malformed("the value is not a country code", "Write two letters, such as DE.")
    return text.upper()


def subject_part(text: str) -> str:
    if len(text) > 64 or not text.isprintable():
        raise Malformed("the value does not fit a certificate's subject", "Write one line of at most 64 characters.")
    return not_empty(text)


def _lower_case(text: str) -> str:
    """Return a DNS name in lower case. Other text stays, because lower() turns the Kelvin sign into the letter k."""
    return text.lower() if text.isascii() else text


def _refuse_capitals(text: str) -> None:
    if text != _lower_case(text):
        raise Malformed(
            f"{_quote(text)} has capital letters, which this name cannot have", "Write it in lower-case letters."
        )


def name(text: str) -> str:
    """Parse an RFC 1123 label that programs do not take for an address or for localhost."""
    if text.isdigit() or text in ("localhost", "ip6-localhost", "ip6-loopback"):
        raise Malformed(f"{_quote(text)} could be mistaken for an address", "Choose another name, with a letter.")
    _refuse_capitals(text)
    if not re.fullmatch(_LABEL, text):
        raise Malformed(f"{_quote(text)} is not an RFC 1123 label", _WORD.format("lower-case letters, digits and '-'"))
    return text


def host_name(text: str) -> str:
    """Parse a name as name() does, but in any letter case. The kubelet, too, converts a host name to lower case."""
    return name(_lower_case(text))


def node_name(text: str) -> str:
    """Parse the name of a node: an RFC 1123 label, or several with dots between them."""
    text = text.removesuffix(".")
    if "." not in text:
        return host_name(text)
    if len(text) > LONGEST_CERTIFIED_NAME:
        remedy = f"Use at most {LONGEST_CERTIFIED_NAME} characters, or only the part before the first dot."
        raise Malformed(f"{_quote(text)} is too long for the node's certificate", remedy)
    host_name(text.partition(".")[0])
    return _subdomain(_lower_case(text))


def cluster_name(text: str) -> str:
    if text in BUILD_FOLDERS:
        raise Malformed(f"Nodebake itself uses the directory build/{text}", "Choose another name.")
    return name(text)


def dns_name(text: str) -> str:
    """Parse a DNS name. Return it in lower case, and without a final dot."""
    return _subdomain(_lower_case(text).removesuffix("."))


def object_name(text: str) -> str:
    """Parse the name of a Kubernetes object, which manifests must spell in exactly this way."""
    _refuse_capitals(text)
    return _subdomain(text)


def _subdomain(text: str) -> str:
    """Parse an RFC 1123 subdomain."""
    if len(text) > 253 or not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", text) or text.rpartition(".")[2].isdigit():
        remedy = "Write labels of at most 63 letters a to z, digits and '-', with dots between them."
        raise Malformed(f"{_quote(text)} is not a DNS name", remedy)
    return text


def address(text: str) -> IPv4Address:
    """Parse an IPv4 address that a machine can have."""
    _refuse_leading_zeros(text)
    try:
        parsed = IPv4Address(text)
    except ValueError:
        remedy = "Write an IPv4 address without prefix length, like 192.168.10.11."
        raise Malformed(
            f"{_quote(text)} is not an IPv4 address", _NEEDS_IPV4 if text.count(":") > 1 else remedy
        ) from None
    _refuse_reserved(parsed)
    return parsed


def address_range(text: str) -> AddressRange:
    """Parse FIRST-LAST, a network in CIDR notation, or one address."""
    if "/" in text:
        network = subnet(text)
        return AddressRange(network[0], network[-1])
    start, dash, end = text.partition("-")
    first = address(start.strip())
    last = address((end if dash else start).strip())
    if last < first:
        raise Malformed(f"{first}-{last} ends before it begins", f"Write {last}-{first}.")
    return AddressRange(first, last)


def _refuse_leading_zeros(text: str) -> None:
    plain = re.sub(r"\b0+(?=[0-9])", "", text)
    if plain != text and re.fullmatch(r"([0-9]{1,3}\.){3}[0-9]{1,3}(/[0-9.]{1,15})?", text):
        raise Malformed(f"{text} has leading zeros, which some programs read as octal", f"Write {plain}.")


def subnet(text: str) -> IPv4Network:
    """Parse a network with its prefix length or its netmask."""
    _refuse_leading_zeros(text)
    try:
        parsed = IPv4Network(text, strict=False)
    except ValueError:
        parsed = None
    if parsed is None or "/" not in text:
        remedy = "Write a network with its prefix length, like 10.244.0.0/16."
        raise Malformed(f"{_quote(text)} is not an IPv4 network", _NEEDS_IPV4 if text.count(":") > 1 else remedy)
    if text not in (parsed.with_prefixlen, parsed.with_netmask):
        raise Malformed(f"{text} is not a network address in CIDR notation", f"Write {parsed}.")
    _refuse_reserved(parsed)
    return parsed


def destination(text: str) -> IPv4Network:
    """Parse the network that a static route leads to."""
    if text in ("0.0.0.0/0", "default"):  # as Talos and netplan write it
        remedy = "Remove the route, and set its router as gateway under machineNetwork."
        raise Malformed("the default route cannot be one of the routes", remedy)
    return subnet(text)


def _refuse_reserved(parsed: IPv4Address | IPv4Network) -> None:
    for block, purpose in _RESERVED:
        if parsed in block if isinstance(parsed, IPv4Address) else parsed.overlaps(block):
            raise Malformed(
                f"{parsed} is in {block}, which is reserved for {purpose}", "Use addresses of your own network."
            )


def host(text: str) -> str:
    """Parse an IPv4 address or a DNS name."""
    return str(address(text)) if re.fullmatch("[0-9.]+|.*:.*:.*", text) else dns_name(text)


def subject_name(text: str) -> str:
    """Parse a name for a certificate: a host, or a DNS name whose first label is *."""
    if text == "127.0.0.1":  # usual in other installers' files; the certificates have it in any case
        return text
    return f"*.{dns_name(text[2:])}" if text.startswith("*.") else host(text)


def _host_and_port(text: str, host: Callable[[str], object] = host) -> tuple[str, int | None]:
    """Parse host or host:port."""
    if re.match("[A-Za-z]+://", text):  # not quoted, because a URL may contain a password
        raise Malformed("the value is a URL, not host:port", "Write only the host and the port, without https://.")
    name, colon, port = text.partition(":")
    if colon and (not re.fullmatch("[1-9][0-9]{0,4}", port) or int(port) > 65535):
        raise Malformed(f"{_quote(text)} is not host:port", "Write an IPv4 address or a name, and a port up to 65535.")
    return str(host(name)), int(port) if colon else None


def endpoint(text: str, default_port: int = 6443) -> Endpoint:
    """Parse host or host:port."""
    name, port = _host_and_port(text)
    return Endpoint(name, port or default_port)


def upstream(text: str) -> str:
    """Parse a DNS server: address or address:port."""
    ip, port = _host_and_port(text, address)
    return f"{ip}:{port}" if port else ip


def registry_host(text: str) -> str:
    """Parse host or host:port, with which image references begin."""
    name, port = _host_and_port(text)
    return f"{name}:{port}" if port else name


def mac(text: str) -> str:
    """Parse a unicast MAC address as systems, switches and labels print it. Return it in lower case with colons."""
    groups = re.split("[-:. ]", _lower_case(text))
    if len(groups) == 6:
        groups = [group and group.zfill(2) for group in groups]  # macOS and Solaris leave out leading zeros
    digits = "".join(groups)
    if not re.fullmatch("[0-9a-f]{12}", digits) or {len(group) for group in groups} not in ({2}, {4}, {6}, {12}):
        raise Malformed(f"{_quote(text)} is not a MAC address", "Write 12 hexadecimal digits, like 52:54:00:00:10:11.")
    parsed = bytes.fromhex(digits).hex(":")
    if int(parsed[:2], 16) & 1 or parsed == "00:00:00:00:00:00":
        raise Malformed(
            f"{text} is a multicast address or zero, not the address of a network interface",
            "Copy it from the machine again.",
        )
    return parsed


def install_by(text: str) -> datetime | timedelta:
    """Parse the end of a day (UTC), or a duration."""
    remedy = "Write a date like 2027-02-01, or days or weeks like 90d or 12w."
    if not re.fullmatch("[0-9]{4}-[0-9]{2}-[0-9]{2}", text):
        return duration(text, remedy)
    try:
        return datetime.fromisoformat(f"{text}T23:59:59").replace(tzinfo=UTC)
    except ValueError:
        raise Malformed(f"the date {text} does not exist", remedy) from None


def duration(text: str, remedy: str = "Write days or weeks, like 365d or 52w.") -> timedelta:
    """Parse days or weeks."""
    match = re.fullmatch("([1-9][0-9]{0,5}) ?(d|days?|w|weeks?)", _lower_case(text))
    if not match:
        raise Malformed(f"{_quote(text)} is not a duration in days or weeks", remedy)
    parsed = timedelta(days=int(match[1]) * (7 if match[2].startswith("w") else 1))
    if parsed > LONGEST:
        raise Malformed(f"{text} is too long", f"Write at most {LONGEST.days}d.")
    return parsed


def backup_interval(text: str) -> timedelta:
    """Parse minutes or hours."""
    try:
        return intervals.parse(text)
    except ValueError:
        raise Malformed(f"{_quote(text)} is not a backup interval", f"Write {intervals.ALLOWED}, like 30m.") from None


def label_key(text: str) -> str:
    """Parse the key of a role's label, or of a label that a kubelet may set on its own Node (--node-labels)."""
    domain = f".{_qualified(text).rpartition('/')[0]}"
    if (
        domain.endswith((".kubernetes.io", ".k8s.io"))
        and not domain.endswith((".node.kubernetes.io", ".kubelet.kubernetes.io"))
        and not text.startswith(ROLE_LABEL)
        and text not in ("topology.kubernetes.io/zone", "topology.kubernetes.io/region")
    ):
        remedy = (
            "Use a prefix of your own, node-role.kubernetes.io/, node.kubernetes.io/, or topology.kubernetes.io/zone"
            " or /region."
            " The key storage: sets node-restriction.kubernetes.io/storage."
        )
        raise Malformed(f"cannot set {text}: Kubernetes reserves this prefix", remedy)
    return text


def taint(text: str) -> str:
    """Parse key=value:Effect or key:Effect, and return key=value:Effect."""
    subject, _, effect = text.rpartition(":")
    key, _, value = subject.partition("=")
    if effect not in ("NoSchedule", "PreferNoSchedule", "NoExecute"):
        remedy = "Write key=value:Effect, with the effect NoSchedule, PreferNoSchedule or NoExecute."
        raise Malformed(f"{_quote(text)} is not a taint", remedy)
    if _qualified(key).startswith("node.kubernetes.io/"):
        raise Malformed(f"Kubernetes itself sets the taint {key}", "Use a prefix of your own.")
    return f"{key}={label_value(value)}:{effect}"


def _qualified(key: str) -> str:
    """Parse the key of a label or taint."""
    prefix, slash, word = key.rpartition("/")
    if slash:
        object_name(prefix)
    if not re.fullmatch(_LABEL_VALUE, word):
        remedy = "Write [prefix/]name. The name has at most 63 letters, digits, '-', '_' and '.'."
        raise Malformed(f"{_quote(key)} is not a Kubernetes key", remedy)
    return key


def mount_path(text: str) -> str:
    """Parse the absolute path of a volume on a machine. Return it without a final slash."""
    text = text.removesuffix("/") or text
    if len(text) > 1024 or not re.fullmatch(r"(/(?!\.\.?(/|$))[A-Za-z0-9._-]{1,255})+", text):
        remedy = "Write an absolute path like /srv/data, with letters, digits and ._- only, and without '..'."
        raise Malformed(f"{_quote(text)} is not a valid volume path", remedy)
    for path in _SYSTEM_PATHS:
        if f"{text}/".startswith(f"{path}/") or path.startswith(f"{text}/"):
            raise Malformed(f"{text} would hide or expose {path} on the machine", "Use a path like /srv/data.")
    return text


def disk_mount_path(text: str) -> str:
    """Parse the mount point of a data disk."""
    folder = text.removesuffix("/")
    return folder if folder in SERVICE_FOLDERS else mount_path(text)


def mount_path_or_false(value: object) -> str | None:
    """Parse the path of a volume. Return None for false."""
    if isinstance(value, str):
        return mount_path(value)
    if value is not False:
        raise Malformed("the value is neither a path nor false", "Write a path like /srv/volumes, or false.")
    return None


def _account_name(text: str) -> str:
    """Parse a name that useradd accepts (shadow 4.17, lib/chkname.c), except a hidden one and one with a final $."""
    if not re.fullmatch("[A-Za-z0-9_][A-Za-z0-9._-]{0,31}", text) or not re.search("[A-Za-z_]", text):
        remedy = "Use at most 32 letters a to z, digits, '.', '-' and '_', starting with a letter."
        raise Malformed(f"Nodebake does not support the user name {_quote(text)}", remedy)
    return text


def user_name(text: str) -> str:
    """Parse the name of an account on the machines. The name begins a line of sudoers(5), which ignores its case."""
    if _account_name(text).lower() in _SYSTEM_USERS:
        raise Malformed(f"{_quote(text)} is a system account or group", "Choose another name.")
    if re.fullmatch("[A-Z][A-Z0-9_]*|Defaults|(User|Runas|Host|Cmnd|Cmd)_Alias", text):
        raise Malformed(f"sudo would read {text} as an alias or keyword, not as a user", f"Write {text.lower()}.")
    return text


def admin_name(text: str) -> str:
    """Parse the name of a cluster administrator, who has the files NAME.conf and NAME.rotation.conf."""
    if _account_name(text).endswith(".rotation"):
        raise Malformed(f"Nodebake reserves the file name {text}.conf", "Choose another name.")
    return text


def url(text: str) -> str:
    """Parse the http(s) URL of another computer. Return it with the scheme and the host in lower case."""
    host(host_of_url(text))
    return re.sub("^[^/]*//[^/]*", lambda match: match[0].lower(), text)


def chart_repository(text: str) -> str:
    """Parse the URL of a chart repository. Chart.yaml and Flux also call an OCI registry a repository."""
    if text.startswith("oci://"):
        raise Malformed("an OCI registry has no chart index", "Remove repo, and write chart: oci://REGISTRY/PATH/NAME.")
    url(text)
    return text  # as in the lock file


def host_of_url(text: str) -> str:
    """Return the host of an http(s) URL. Credentials are refused, because they would end up in logs and manifests."""
    remedy = "Use a value like https://mirror.example.internal/path."
    try:
        parts = urlsplit(text)
        valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        valid = False
    if not valid or not re.fullmatch(r"[!-~]+", text) or re.search(r"[\"'<>\\^`{|}#?$]", text):
        raise Malformed(f"{_quote(text)} is not a URL", remedy)
    if "@" in parts.netloc:
        raise Malformed(
            "the URL contains credentials", "Remove them, and give this host a username and a passwordFile."
        )
    return parts.hostname or ""


def registry_user(text: str) -> str:
    """Parse a user name for HTTP Basic authentication (RFC 7617), which ends at the first colon."""
    if ":" in text or not text.isprintable() or not text.strip():
        raise Malformed(f"{_quote(text)} is not a user name", "Put the password in passwordFile.")
    return text


def image_reference(text: str) -> str:
    """Check a reference as pods write it. It needs a tag or digest, or a mistyped path would be a Docker Hub image."""
    if not re.fullmatch(f"[^@]*({_DIGEST}|:[^/@]+)", text):
        remedy = "Write the path of an archive, or a reference: NAME:TAG or NAME@sha256:..."
        if "@" not in text:
            remedy += " For a pod that names no tag, write NAME:latest."
        raise Malformed(f"{_quote(text)} is neither an existing archive nor a reference with a tag or digest", remedy)
    if (in_registry := text.removeprefix("oci://").replace("+", "_")) != text:
        raise Malformed(f"{_quote(text)} is Helm's spelling of a reference", f"Write {in_registry}.")
    image_name(str(image_names.parse(text)))
    return text


def tagged_image(text: str) -> str:
    """Parse the name of an image that Nodebake builds. Return it with its registry and its tag."""
    if not re.fullmatch("[^@]*:[^/@]+", text):
        raise Malformed(
            f"{_quote(text)} needs a tag, and cannot have a digest", "Use a value like models.internal/llama:1."
        )
    return image_name(str(image_names.parse(text)))


def image_name(text: str) -> str:
    """Parse registry/repository with a tag, a digest or both, which is how containerd names an image."""
    name = re.fullmatch(_IMAGE_NAME, text)
    if name and "." in name[1] and registry_host(name[1]) != name[1]:
        remedy = f"Write {registry_host(name[1])} here and in your pods."
        raise Malformed(f"containerd takes each spelling of {_quote(name[1])} for another registry", remedy)
    if not name or not image_names.is_valid(image_names.containerd_name(text)):
        raise Malformed(f"{_quote(text)} is not a valid image name", "Use a value like registry.example/team/app:1.0.")
    registry_host(name[1])
    return text
