"""Describe builds: the summaries at the end of a build, and the output of `doit info` as text and as JSON."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import datetime
from pathlib import Path
from textwrap import shorten

from nodebake.builder import addons
from nodebake.builder.artifacts import disk, payload
from nodebake.builder.artifacts.operating_system import media
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.credentials import pki, rotation, store
from nodebake.builder.credentials.profiles import admin_owner, expiries, owner_word
from nodebake.builder.formats import update_directory
from nodebake.builder.model.cluster import ROLE_LABEL, Cluster, Network, Node, join_ranges
from nodebake.builder.render import operator_objects
from nodebake.builder.report.expiry import deadlines, operator_deadlines, public_chain
from nodebake.builder.site import (
    bundle_route,
    certificate_dates,
    disk_space,
    expired_media,
    handover,
    iso_renewal,
    receipts,
    secret_files,
)
from nodebake.builder.site.context import Build
from nodebake.builder.site.history import bundle_scope
from nodebake.builder.sources.debian.versions import security_status
from nodebake.builder.sources.records import read_fetched, read_images
from nodebake.builder.tasks.steps.boot_media import BootMedia
from nodebake.builder.util.errors import printable
from nodebake.builder.util.installation import with_installed_paths
from nodebake.builder.util.progress import abbreviate, amount, warning_line
from nodebake.protocol.tables import table
from nodebake.protocol.updates.rotation import CA, WORKER_FILES
from nodebake.protocol.updates.update_round import BLOBS

_REVOKE_AN_ISO = "recipes/docs/revoke-access.md"
ROWS = 24  # machines in the largest table; a longer list is cut to half of this


def summary(build: Build, nodes: Sequence[Node]) -> str:
    """Describe the built machines: artifacts, sizes, sources, expiry dates, and what to do next."""

    def row(node: Node) -> Sequence[str]:
        sizes = _size(build.paths.tarball(node)), _size(build.paths.seed(node))
        return node.name, node.role, str(node.address), node.media, *sizes, _first_expiry(build, node)

    is_new = build.ownership.history().newest.number == 1 and not expired_media.machines(build, build.cluster.nodes)
    head = ("MACHINE", "ROLE", "ADDRESS", "MEDIA", "TARBALL", "SEED", "RENEW BY")
    lines = [
        "",
        *_machine_table(head, nodes, row),
        disk_needs(build, nodes),
        "",
        f"Sources: {_sources(build)}",
        security_status(build.host.choices),
        _install_by(build, nodes),
        *_certificate_dates(build),
        _signing_key(build),
        "",
        *(_first_steps(build) if is_new else _next_steps(build)),
    ]
    return "\n".join(lines)


def what_to_save(build: Build) -> str:
    """Say what the operator must save so that the cluster's keys survive this host, or "" if that is no news."""
    folder = _short(build.store_dir)
    is_first = build.ownership.history().newest.number <= 1
    if not store.is_encrypted(build.store_dir):
        if build.has_store_in_site:
            return f"git does not have the cluster's keys in {folder}. Run doit in a terminal to add an encrypted copy."
        return f"Keep {folder} safe and secret: it contains the cluster's keys." if is_first else ""
    key = build.new_key_file or (build.key.site_file() if is_first else None)
    if key is None:
        return ""
    if secret_files.ignores_store(build):
        return (
            f"\nThe key of the secret store is {key}\n"
            f"git ignores {folder}, so `git clean` deletes this cluster's keys, and a Git clone lacks them.\n"
            "For a cluster that you want to keep, create a site directory: doit new NAME"
        )
    return (
        f"\nThe key of the secret store is {key}\n"
        "It is the one thing to save, for example in a password manager, and it never changes.\n"
        f"Commit the site directory with {folder}. A Git clone and that key can then build the next update.\n"
        "The store also keeps your secret files, but not the image archives or certificates that git ignores."
    )


def disk_needs(build: Build, nodes: Sequence[Node]) -> str:
    """Describe the disk space that each role needs. Machines whose needs differ from their role's get their own row."""
    built = {kind for kind in build.cluster.payloads if build.paths.payload_record(*kind).exists()}
    names: dict[tuple[str, disk_space.Need], list[str]] = {}
    for node in nodes:
        if (node.role, node.arch) in built:
            names.setdefault((node.role, disk_space.need(build, node)), []).append(node.name)
    rows = [
        (role, f"{need.disk} GiB", f"{need.update} GiB", shorten(join_ranges(group), 60, placeholder=" ..."))
        for (role, need), group in names.items()
    ]
    return "\n" + table([("ROLE", "SMALLEST DISK", "FREE FOR AN UPDATE", "MACHINES"), *rows])


def up_to_date(build: Build) -> str:
    """Describe a build that had nothing to do."""
    return "\n".join([f"Nothing to build. {generation(build)}", *_next_steps(build)])


def warnings(build: Build, *, names_only: bool) -> list[str]:
    """Return lines with the warnings that the operator has not acknowledged."""
    entries = build.host.progress.warning_log.select(acknowledged=False)
    if not entries:
        return []
    if names_only:
        names = abbreviate([f"[{name}]" for name in dict.fromkeys(entry.name for entry in entries)])
        return [printable(f"Warnings, explained in {_short(build.paths.report)}: {names}")]
    hint = "To accept a warning, add its [name] to acknowledgedWarnings in the cluster file."
    return ["", *map(warning_line, entries), hint]


def disks(build: Build, nodes: Sequence[Node]) -> str:
    """Describe the built disk images: their sizes, and the command that writes one to a disk."""

    def row(node: Node) -> Sequence[str]:
        image = build.paths.disk(node)
        return node.name, _short(image), _size(image), amount(disk.size(build.paths.tarball(node)), "bytes")

    lines = ["", *_machine_table(("MACHINE", "DISK IMAGE", "SIZE", "UNPACKED"), nodes, row), ""]
    lines += [
        security_status(build.host.choices),
        _install_by(build, nodes),
        "Write a disk image to a machine's disk, for example:",
        f"  gzip -dc {_short(build.paths.disk(nodes[0]))} | sudo dd of=/dev/sdX bs=4M conv=fsync",
        "Disk images contain secrets, like the ISOs.",
    ]
    return "\n".join(lines)


def update(build: Build, bundle: Path) -> str:
    """Describe the update bundle, and how to use it."""
    blobs = update_directory.files_of(bundle)
    size = amount(sum(file.stat().st_size for file in blobs), "bytes")
    software = f"needs {size} from the directory {BLOBS} next to it" if blobs else "needs no blobs"
    certificates = "\n".join([*_renewals(build), *_certificate_dates(build)])
    return (
        f"\nWrote the update bundle {_short(bundle)} ({_size(bundle)}), which {software}.\n"
        "Its secrets are encrypted.\n"
        f"{security_status(build.host.choices)}\n"
        f"{certificates}\n"
        f"Next: carry the directory {_short(bundle.parent)} to the site.\n"
        "There: kubectl nodebake update BUNDLE, or on a control plane: sudo nodebake update BUNDLE\n"
        f"{_route_and_receipt(build, bundle)}\n"
        f"{_rotation_advice(build, bundle)}{_new_isos(build)}\n{_media_to_keep(build, bundle)}"
    )


def _route_and_receipt(build: Build, bundle: Path) -> str:
    """Name the bundles that come first, and the file to carry back. Repeat a receipt's problem after a long build."""
    finding = receipts.find(build)
    history = build.ownership.history()
    base = bundle_scope(history, is_complete=_is_complete(build, bundle)).base
    lines = bundle_route.advice(build.paths, history, bundle, base)
    if finding.problem and build.since is None:
        lines.append(f"The receipt was ignored: {finding.problem}.")
    lines.append(f"Afterwards, bring the site's receipt back as {_short(receipts.path(build))}.")
    return "\n".join(lines)


def _renewals(build: Build) -> list[str]:
    """Name the certificates that were renewed after the base, because earlier bundles may never have been carried."""
    history = build.ownership.history()
    renewed = certificate_dates.renewed_since_base(history)
    if not renewed:
        return []
    lines = [f"Renewed certificates since generation {history.base.newest.number}: {join_ranges(renewed)}."]
    if paths := [_short(path) for path in build.paths.kubeconfigs.values() if path.name in renewed]:
        lines.append(f"Take {', '.join(paths)} along: an old kubeconfig works only until it expires.")
    return lines


def _certificate_dates(build: Build) -> list[str]:
    actions = ", ".join(map(str, deadlines(build.cluster, build.newest_secrets)))
    return [f"Certificates: {actions}.", *certificate_dates.advice(build.cluster, build.newest_secrets, build.now)]


def _is_complete(build: Build, bundle: Path) -> bool:
    return bundle == build.paths.update(build.ownership.history().records[-1].generation.number, is_complete=True)


def _rotation_advice(build: Build, bundle: Path) -> str:
    """Return a line that names the kubeconfigs to carry if the bundle has rounds of a CA rotation, otherwise ""."""
    scope = bundle_scope(build.ownership.history(), is_complete=_is_complete(build, bundle))
    rounds = rotation.rounds(build.secrets)[scope.finished_rounds + 1 :]
    if not any(CA in secrets.keys.kinds for secrets in rounds):
        return ""
    name = build.cluster.admins[0]
    return (
        "The bundle has a CA rotation. Unless the cluster has finished it, bring three kubeconfigs: your old one to "
        f"start the update, {_short(build.paths.rotation_kubeconfigs[name])} for all rounds, "
        f"and {name}.conf afterwards.\n"
    )


def _new_isos(build: Build) -> str:
    history = build.ownership.history()
    nodes = iso_renewal.machines(build.cluster, history)
    since = f"since generation {history.base.newest.number}"
    expired = ""
    if balancers := expired_media.machines(build, build.cluster.with_role("load-balancer")):
        guide = with_installed_paths("recipes/docs/replace-a-machine.md")
        expired = f"The ISOs of {abbreviate(balancers)} have expired, and cannot reinstall a load balancer ({guide})."
    if not nodes:
        return expired or f"No machine needs a new ISO {since}: machines from older ISOs catch up."
    thin = {node.name for node in nodes if node.media == "thin"}
    shared = ", with this build's shared ISOs" if thin else ""
    if thin and any(node.media == "thin" and node.name not in thin for node in build.cluster.nodes):
        shared += ".\nKeep the earlier shared ISOs too: the other machines' own ISOs need them"
    names = join_ranges([node.name for node in nodes])
    return f"New ISOs {since}: {names}. Carry them from {_short(build.paths.seeds)} too{shared}.\n{expired}".rstrip()


def _media_to_keep(build: Build, bundle: Path | None = None) -> str:
    """Name the files that restore the site without the build host."""
    names = ["each machine's newest ISO with its SHA256SUMS"]
    if any(node.media == "thin" for node in build.cluster.nodes):
        names.append("the shared ISOs of the same build")
    if build.cluster.iso_passphrase:
        names.append("the ISOs' passphrases (apart from the ISOs)")
    if build.cluster.generates_console_passwords:
        names.append("the console passwords of the control planes")
    if build.cluster.backup_target:
        return f"To restore the site, keep there: {', '.join(names)}, and the backup target."
    names.append(f"{bundle.name} with its blobs" if bundle else "all later update bundles with their blobs")
    line = (
        f"To restore the site, keep there: {', '.join(names)}, and an etcd backup.\n"
        "That restores no data in volumes: only a backup target would have copies."
    )
    if bundle is None:
        return line
    is_complete = _is_complete(build, bundle)
    base = bundle_scope(build.ownership.history(), is_complete=is_complete).base
    if is_complete or base == 1:
        return f"{line}\nEarlier bundles are not needed once this update has finished, unless you roll it back."
    return f"{line}\nKeep the earlier bundles too, unless all ISOs at the site are from generation {base} or later."


def generation(build: Build) -> str:
    """Name the generation that was built, and the checks that the operator has overridden for it."""
    record = build.ownership.history().records[-1]
    lines = [
        f"This is {record.generation}. Commit {_short(build.ownership.history_path)}: the next build continues it."
    ]
    if accepted := sorted({*record.accepted, *build.host.accepted}):
        lines.append(f"Overridden checks: accept={','.join(accepted)}")
    return "\n".join(lines)


def checksums(build: Build, listed: Collection[str], *, is_update: bool) -> str:
    """Describe SHA256SUMS, which lists these paths, and name the machines whose ISOs it lacks."""
    lines = [f"Files to hand over: {len(listed):,}, listed and signed in {_short(build.paths.checksums[0])}."]
    if build.paths.report.name in listed:
        lines.append(f"Open {_short(build.paths.report)} for an overview. It has no secrets.")
    missing = [node.name for node in build.cluster.nodes if f"seeds/{node.name}.iso" not in listed]
    if missing and not is_update:
        lines.append(f"Not listed until you run doit: {abbreviate(missing)}.")
    return "\n".join(lines)


def _machine_table(head: Sequence[str], nodes: Sequence[Node], row: Callable[[Node], Sequence[str]]) -> list[str]:
    """Return a table with one row for each machine, and a last line if the table is cut."""
    shown = nodes if len(nodes) <= ROWS else nodes[: ROWS // 2]
    hidden = len(nodes) - len(shown)
    lines = [table([head, *map(row, shown)])]
    if hidden:
        lines.append(f"... and {hidden} more machines")
    return lines


def rekeyed(build: Build, owners: Sequence[str], before: store.Secrets) -> str:
    """Describe the result of `doit rekey`: new keys, objects that change in a running cluster, and the next steps.

    Args:
        owners: Names of machines, or profiles.admin_owner() of administrators.
        before: The secrets before the command, to name the old tokens.
    """
    rows = []
    changes = list[str]()
    machines = list[str]()
    for owner in owners:
        node = next((node for node in build.cluster.nodes if node.name == owner), None)
        days = [day for name, day in _expiries(build, node or owner) if not name.endswith("-ca")]
        certificates = f"{len(days)}, until {min(days)}" if days else "-"
        if node is None:
            name = owner_word(owner)
            rows.append((name, certificates, "-", "-"))
            changes.append(f"ClusterRoleBinding nodebake:cluster-admins: names the new {name} instead of the old one")
            continue
        machines.append(owner)
        token_ids = [secrets.tokens[owner].id for secrets in (before, build.secrets) if owner in secrets.tokens]
        tokens = " -> ".join(token_ids) if node.runs_kubelet else "-"
        rows.append((owner, certificates, tokens, _day(build.secrets.life(owner).install_by)))
        if node.runs_kubelet:
            changes += [f"Secret bootstrap-token-{old}: is deleted" for old in token_ids[:-1]]
            if not node.denied:
                changes.append(f"Secret bootstrap-token-{token_ids[-1]}: is created, unless {owner} is a Node already")
    kinds = build.secrets.keys.kinds if build.secrets.keys != before.keys else ()
    for kind in kinds:
        certificates = f"until {_day(build.secrets.authorities_end)}" if kind == CA else "-"
        rows.append((kind, certificates, "-", "-"))
    steps = [
        "Run doit update, or doit if the cluster is not installed yet",
        "Run kubectl nodebake update BUNDLE",
    ]
    if CA in kinds or len(machines) < len(owners):
        steps[1] += f" with your old kubeconfig from {_short(build.paths.replaced)}"
    if changes:
        changes.append("ConfigMap nodebake-inventory: gets the next generation")
        steps[-1] += ". The update changes these objects:" + "".join(f"\n       {change}" for change in changes)
    if CA in kinds:
        steps.append("When the cluster refuses your old kubeconfig, use NAME.rotation.conf, which works in every round")
        steps.append("Only after the update has finished: use the new ISOs and NAME.conf")
    elif kinds:
        steps.append("Only after the update has finished: use the new ISOs")
    elif machines:
        steps.append(f"{abbreviate(machines)}: use the new ISO for an installation")
    if machines and build.cluster.generates_console_passwords:
        steps.append(f"{abbreviate(machines)}: replace your copy of the console password: doit reveal NAME.console")
    if CA in kinds and build.cluster.endorsements is not None:
        steps.append(
            "Have your company revoke the old endorsements. Clients that trust only its root fail from round 2 on, "
            "until you install new endorsements: recipes/docs/certificates.md"
        )
    revoked = [name for name in machines if build.secrets.iso_revision(name) > before.iso_revision(name)]
    if revoked:
        steps.insert(0, f"{', '.join(revoked)}: run doit node:NAME, and install the tarball with nodebake apply")
    lines = [table([("NEW KEYS FOR", "CERTIFICATES", "TOKEN", "INSTALL BY"), *rows]), "", "Next:"]
    lines += [f"  {number}. {step}" for number, step in enumerate(steps, 1)]
    lines.append(f"Commit {_short(build.ownership.history_path)} together with the secret store.")
    if any(build.cluster.node(name).has_generation for name in revoked):
        lines.append(f"The old ISOs control the cluster until you have replaced all shared keys: {_REVOKE_AN_ISO}")
    if WORKER_FILES in kinds:
        readers = [node.name for node in build.cluster.nodes if node.has_generation and not node.denied]
        lines.append(
            f"The ISOs of {', '.join(readers)} can read the new keys in the bundle, except those from before "
            f"doit rekey NAME.iso. If you have lost one that can, do not build yet: {_REVOKE_AN_ISO}"
        )
    if machines and CA not in kinds:
        lines.append("The machines' old certificates stay valid until they expire.")
    if len(machines) < len(owners):
        lines.append("The administrators' old certificates lose their permissions when you confirm the plan.")
    return "\n".join(lines)


def cluster(build: Build) -> str:
    """Describe the cluster for `doit info`. Components and expiry dates are listed once it is built."""
    cluster = build.cluster
    roles = Counter(node.role for node in cluster.nodes)
    members = [node.name for node in cluster.etcd_members]
    endpoint = cluster.control_plane_endpoint or cluster.vip or "each control plane"
    pairs = [
        ("cluster", f"{cluster.name} ({_short(cluster.file)})"),
        ("machines", ", ".join(f"{count} {role}" for role, count in roles.items())),
        ("etcd", f"{cluster.etcd}: {', '.join(members)}"),
        ("API", f"load balancer: {cluster.load_balancer}; endpoint: {endpoint}"),
        ("networks", f"pods {cluster.pod_cidrs} ({cluster.pod_network}), Services {cluster.service_cidrs}"),
        ("system", "Debian 13, installed by the ISOs" if cluster.has_os_image else "the machines' own Linux"),
        ("add-ons", _addons(cluster)),
        ("secret store", _short(build.store_dir)),
        ("history", _short(build.ownership.history_path)),
        ("lock file", _short(build.host.choices.path)),
    ]
    if not store.has_secrets(build.store_dir):
        return "\n".join([table(pairs), "", "Nothing is built yet. Run doit"])
    # Two administrators who build from copies of one secret store can compare this line.
    history = build.ownership.history()
    pairs.append(("generation", f"{history.newest.number} ({history.newest.digest or 'not built'})"))
    pairs.append(("updates start from", f"generation {history.base.newest.number}"))
    lines = [table(pairs), "", _install_by(build, cluster.nodes), _signing_key(build)]
    if key := build.key.site_file():
        lines.append(f"The key of the secret store is {key}")
    lines += ["", table([("COMPONENT", "VERSION", "SOURCE"), *_components(build)])]
    lines += ["", table([("CREDENTIAL", "OWNER", "EXPIRES"), *_credentials(build)])]
    return "\n".join(lines)


def document(build: Build, nodes: Sequence[Node]) -> dict[str, object]:
    """Describe the cluster and these machines for `doit info --json`. Values that need keys are null without keys."""
    cluster = build.cluster
    exists = store.has_secrets(build.store_dir)
    components = [{"name": name, "version": version, "source": source} for name, version, source in _programs(build)]
    admins = {name: dict(_expiries(build, admin_owner(name))) if exists else None for name in cluster.admins}
    return {
        "name": cluster.name,
        "id": build.secrets.cluster_id if exists else None,
        "cluster_file": _short(cluster.file),
        "lock_file": _short(build.host.choices.path),
        "secret_store": _short(build.store_dir),
        "generation": build.ownership.history().newest._asdict() if exists else None,
        "signing_key": build.secrets.cluster_id if exists else None,
        "components": components,
        "admins": [{"name": name, "certificates": certificates} for name, certificates in admins.items()],
        "machines": [_machine_document(build, node, has_secrets=exists) for node in nodes],
    }


def _machine_document(build: Build, node: Node, *, has_secrets: bool) -> dict[str, object]:
    paths = {"tarball": build.paths.tarball(node), "seed": build.paths.seed(node), "disk_image": build.paths.disk(node)}
    return {
        "name": node.name,
        "role": node.role,
        "arch": node.arch,
        "media": node.media,
        "addresses": node.all_addresses,
        "install_by": _day(build.secrets.life(node.name).install_by) if has_secrets else None,
        "certificates": dict(_expiries(build, node)) if has_secrets else None,
        **{kind: _short(path) if path in handover.current_files(build) else None for kind, path in paths.items()},
    }


def _addons(cluster: Cluster) -> str:
    kept = addons.installed(cluster, operator_objects.load(cluster.extra_objects))
    providers = {addon.key: addon.component if addon in kept else "extraObjects" for addon in addons.enabled(cluster)}
    return ", ".join(f"{key} ({provider})" for key, provider in providers.items()) or "none"


def machine(build: Build, node: Node) -> str:
    """Describe one machine for `doit info NODE`: its settings, artifacts, components and expiry dates."""
    pairs = [
        ("machine", f"{node.name} ({node.role}, {node.arch}, media {node.media})"),
        *_listed("networks", [_network(network) for network in (node.network, *node.extra_networks)]),
        *([("site address", str(node.site_address))] if node.site_address else []),
        *([("IPv6", str(node.ipv6))] if node.ipv6 else []),
        *_node_settings(node),
        ("tarball", _file(build, build.paths.tarball(node))),
        ("seed", _file(build, build.paths.seed(node))),
        ("disk image", _file(build, build.paths.disk(node))),
        ("starts from", _boot_source(build, node)),
    ]
    lines = [table(pairs)]
    if not store.has_secrets(build.store_dir) or not build.paths.tarball(node).exists():
        return "\n".join([*lines, "", f"Not built yet. Run doit node:{node.name}"])
    lines += ["", _install_by(build, [node]), _signing_key(build)]
    if credentials := [*_expiries(build, node), *_issued(build, node)]:
        lines += ["", table([("CREDENTIAL", "EXPIRES"), *credentials])]
    lines += ["", table([("COMPONENT", "VERSION", "SOURCE", "FILES", "SIZE"), *_contents(build, node)])]
    return "\n".join(lines)


def _listed(title: str, items: Sequence[str]) -> list[tuple[str, str]]:
    """Return one row for each item. Only the first row has the title."""
    first, *others = items or ["none"]
    return [(title, first), *(("", item) for item in others)]


def _network(network: Network) -> str:
    cards = " and ".join(link.mac or f"interface {link.name}" for link in network.links)
    settings = {
        "through": " on ".join(network.virtual_devices),
        "MTU": network.mtu,
        "gateway": network.gateway,
        "DNS": " ".join(map(str, network.nameservers)),
        "search": " ".join(network.search),
    }
    parts = [f"{' '.join(map(str, network.addresses))} on {cards}"]
    parts += [f"{name} {value}" for name, value in settings.items() if value]
    parts += [f"route to {route.to} via {route.via}" for route in network.routes]
    return ", ".join(parts)


def _node_settings(node: Node) -> list[tuple[str, str]]:
    """Return rows with the labels, taints, volumes and data disks that the cluster file gives a machine."""
    if not node.runs_kubelet:
        return []
    labels = {**dict(node.labels), f"{ROLE_LABEL}{node.role}": ""}
    if node.storage:
        labels["node-restriction.kubernetes.io/storage"] = node.storage
    volumes = [f"{item.name}: {item.size} at {item.path}, class {item.storage_class}" for item in node.volumes]
    data_disks = node.system.disks if node.system else ()
    return [
        *_listed("labels", [f"{name}={value}" for name, value in sorted(labels.items())]),
        *_listed("taints", node.taints),
        *_listed("volumes", volumes),
        *_listed("data disks", [f"{item.device}: {item.filesystem} at {item.mount_point}" for item in data_disks]),
    ]


def _boot_source(build: Build, node: Node) -> str:
    if not build.cluster.has_os_image:
        return "its own Linux"
    return "its ISO" if node.media == "full" else _short(build.paths.boot_iso(node.arch))


def _contents(build: Build, node: Node) -> list[tuple[str, ...]]:
    """Return (component, version, source, number of files, size) for each component in the machine's payload.

    A machine with thin media gets the same payload from a server or a second volume.
    """
    [rows] = payload.read_record(build.paths.payload_record(node.role, node.arch), "components")
    return [(*origin, str(count), amount(size, "bytes")) for *origin, count, size in rows]


def _programs(build: Build) -> list[tuple[str, str, str]]:
    """Return (name, version, source) of each component and image that was obtained for the build folder."""
    components: set[tuple[str, str, str]] = set()
    for record in sorted((build.paths.folder / "binaries").glob("*.json")):
        files = [file for file in read_fetched(record) if not file.name.endswith(".json")]  # only programs
        components |= {(file.origin.component, file.origin.version, file.origin.source) for file in files}
    for record in sorted((build.paths.folder / "images").glob("*.json")):
        for image in read_images(record):
            kind = "OCI artifact" if image.is_artifact else "image"
            components.add((f"{kind} {image.reference}", "", image.origin.source))
    for arch in {node.arch for node in build.cluster.nodes}:
        record = build.paths.record("os", arch)
        if build.cluster.has_os_image and record.exists():
            components.add((f"operating system ({arch})", OsImage.from_record(read_fetched(record)).version, "debian"))
    return sorted(components)


def _components(build: Build) -> list[tuple[str, str, str]]:
    """Return the rows of _programs(), and one row that counts all Debian packages."""
    records = (build.paths.folder / "packages").glob("*.json")
    debs = {file.name for record in records for file in read_fetched(record)[1:]}  # the first one is their contents
    rows = _programs(build)
    if debs:
        rows.append((f"{len(debs)} packages", "", "debian"))
    return rows


def _sources(build: Build) -> str:
    components = _components(build)
    counted = Counter(source.partition(" (")[0] for _, _, source in components if source != "debian")
    sources = [f"{count} from {source}" for source, count in sorted(counted.items())]
    return ", ".join([*sources, *(f"{name} from {source}" for name, _, source in components if source == "debian")])


def _install_by(build: Build, nodes: Sequence[Node]) -> str:
    """Say until when these machines can be installed."""
    dates: dict[str, list[str]] = {}
    for node in nodes:
        dates.setdefault(_day(build.secrets.life(node.name).install_by), []).append(node.name)
    parts = [date if len(dates) == 1 else f"{date} ({abbreviate(names)})" for date, names in sorted(dates.items())]
    return f"Install by {', '.join(parts)}. After that, no new cluster bootstraps, and workers need `nodebake admit`."


def _signing_key(build: Build) -> str:
    return f"Artifacts are signed with the key {build.secrets.cluster_id}."


def _next_steps(build: Build) -> list[str]:
    """Say briefly what to do with this generation. The build host cannot know whether the cluster is installed."""
    number = build.ownership.history().newest.number
    guide = with_installed_paths("recipes/docs/install.md")
    install = f"give each machine its ISO from {_short(build.paths.seeds)} ({guide})."
    installation = f"Next: {install}" if number == 1 else f"For an installation, {install}"
    if expired := expired_media.machines(build, build.cluster.nodes):
        guide = with_installed_paths("recipes/docs/replace-a-machine.md")
        installation = f"The ISOs of {abbreviate(expired)} have expired, and install no new cluster ({guide})."
    if number == 1:
        return [installation]
    bundles = (build.paths.update(number, is_complete=is_complete) for is_complete in (False, True))
    bundle = next((path for path in bundles if build.paths.listed(path) in handover.current_files(build)), None)
    step = "doit update"
    if bundle:
        step = f"carry {_short(bundle.parent)} there, and run kubectl nodebake update {bundle.name}"
    return [f"Next, for a running cluster: {step}", installation]


def _first_steps(build: Build) -> list[str]:
    """List the steps that install a new cluster."""
    steps = [f"Give each machine its own ISO from {_short(build.paths.seeds)} (virtual media, USB stick or CD)."]
    if architectures := BootMedia(build).keys():
        isos = " or ".join(_short(build.paths.boot_iso(arch)) for arch in architectures)
        steps.append(f"Machines with thin media boot from {isos}: in another drive, or over the network (boot.ipxe).")
        records = filter(Path.exists, (build.paths.record("os", arch) for arch in architectures))
        if not all(media.suits_network_boot(OsImage.from_record(read_fetched(record))) for record in records):
            steps.append("Put boot.iso into a drive: some firmware cannot load so large an image over the network.")
    if any(node.media == "thin" for node in build.cluster.nodes):
        server = build.cluster.payload_server or ""
        volume = _short(build.paths.volume)
        if server:
            steps.append(
                f"Machines with thin media also need {volume}, the same for all, or download their payload "
                f"from {server} (copy {_short(build.paths.volume.parent)} there)."
            )
        else:
            steps.append(f"Attach {volume} to one control plane too. It serves the machines with thin media.")
    if build.cluster.has_os_image:
        system = "An empty machine installs itself (UEFI required)."
    else:
        system = "Each needs its own Linux with cloud-init."
    if build.cluster.iso_passphrase:
        steps.append("Get the passphrase for the console of each control plane and etcd machine: doit reveal NAME")
    steps += [
        f"Power on the machines in any order. {system}",
        f"Check the nodes: kubectl --kubeconfig {_short(build.paths.kubeconfigs[build.cluster.admins[0]])} get nodes",
    ]
    if build.cluster.generates_console_passwords:
        steps.append("To log in as root at a machine's console, get its password: doit reveal NAME.console")
    return [
        "Next:",
        *(f"  {number}. {step}" for number, step in enumerate(steps, 1)),
        _media_to_keep(build),
        f"Keep {_short(build.host.choices.path)} with the cluster file: it pins the versions, and has no secrets.",
    ]


def _first_expiry(build: Build, node: Node) -> str:
    """Return the day by which a person must act. A kubelet's certificates do not count, because it renews them."""
    days = [day for _, day in _expiries(build, node)]
    if node.role == "control-plane":
        days += [_day(deadline.time) for deadline in operator_deadlines(build.cluster)]
    return min(days)


def _credentials(build: Build) -> Iterable[tuple[str, str, str]]:
    """Yield (name, owners, expiry date) of all certificates and tokens. Each CA appears once."""
    yield from dict.fromkeys(
        (name, owner_word(owner) if name == "admin" else "the cluster", day)
        for owner in map(admin_owner, build.cluster.admins)
        for name, day in _expiries(build, owner)
    )
    owners: dict[tuple[str, str], list[str]] = {}
    for node in build.cluster.nodes:
        for name, day in (*_expiries(build, node), *_issued(build, node)):
            if not name.endswith("-ca"):
                owners.setdefault((name, day), []).append(node.name)
    yield from ((name, abbreviate(names), day) for (name, day), names in owners.items())
    if ends := [lifetime.end for lifetime in public_chain(build.cluster)]:
        yield "publicCertificate", "the cluster", _day(min(ends))
    if pems := [pem for chain in build.cluster.endorsements or () for pem in chain]:
        yield "endorsements", "the cluster", _day(min(pki.load_certificate(pem).not_valid_after_utc for pem in pems))


def _issued(build: Build, node: Node) -> list[tuple[str, str]]:
    """Return (name, expiry) of the token that a machine joins with, and of the certificates that it gets by joining."""
    if not node.runs_kubelet:
        return []
    days = build.cluster.validity.kubelet.days
    return [
        ("bootstrap token", _day(build.secrets.life(node.name).install_by)),
        ("kubelet certificates", f"{days} days, renewed"),
    ]


def _expiries(build: Build, holder: Node | str) -> list[tuple[str, str]]:
    """Return name and expiry date of the certificates built for a machine, or of an administrator's and the CAs.

    Args:
        holder: A machine, or profiles.admin_owner().
    """
    secrets = build.secrets
    node = holder if isinstance(holder, Node) else None
    issued = secrets.issued(holder.name if isinstance(holder, Node) else holder)
    dates = expiries(build.cluster, node, issued=issued, authorities_end=secrets.authorities_end)
    return [(name, _day(date)) for name, date in dates]


def _day(time: datetime) -> str:
    return time.strftime("%Y-%m-%d")


def _file(build: Build, path: Path) -> str:
    age = "" if path in handover.current_files(build) else ", from an earlier build"
    return f"{_short(path)} ({_size(path)}{age})" if path.exists() else "not built"


def _short(path: Path) -> str:
    """Return a path relative to the current folder if it is below, for shorter lines and commands."""
    path = path.absolute()
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)


def _size(path: Path) -> str:
    return amount(path.stat().st_size, "bytes") if path.exists() else "-"
