"""Generate tables of the manual from the code."""

from collections.abc import Sequence

from nodebake.builder.checks.secret_placement import TABLE, Kind
from nodebake.builder.credentials.profiles import AUTHORITIES, PROFILES, CertificateSpec
from nodebake.builder.model.cluster import SCALES
from nodebake.builder.model.sizing import pod_prefix, reserved_memory_for


def sizes_table() -> str:
    """Return a table in Markdown of the sizes that an operator must plan for."""
    return _markdown(
        [
            ("workers, up to", *(f"{workers:,}" for workers in SCALES)),
            ("`kubeReserved.memory`", *(f"{reserved_memory_for(workers * 30):,} MiB" for workers in SCALES)),
            ("smallest `podSubnet`, with /24 per node", *(f"/{pod_prefix(workers + 5, 24)}" for workers in SCALES)),
        ]
    )


def _markdown(rows: Sequence[tuple[str, ...]]) -> str:
    header, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    return "".join([header, "|---" * len(rows[0]), "|\n", *body])


def profile_table() -> str:
    """Return a section in Markdown for each CA, with a table of its certificates."""
    sections = []
    for authority in AUTHORITIES:
        files = " and ".join(f"`{path}` ({', '.join(holders)})" for path, holders in authority.certificates)
        rows = [_profile_row(spec) for spec in PROFILES if spec.authority == authority.name]
        sections += [
            f"### `{authority.common_name}`\n",
            f"- Used for: {authority.signs}\n- CA certificate: {files}\n",
            _markdown([("certificate", "purpose, names and file"), *rows]),
        ]
    return "\n".join(sections)


def _profile_row(spec: CertificateSpec) -> tuple[str, str]:
    """Return a certificate's name and details. The details share one cell, so that the table fits the page."""
    use = ", ".join(name for name, enabled in (("server", spec.server), ("client", spec.client)) if enabled)
    details = [spec.purpose, f"CN: `{spec.common_name}` ({use})"]
    if spec.organization:
        details.append(f"O: `{spec.organization}`")
    if spec.sans:
        details.append("SANs: " + spec.sans.text.replace("<", r"\<"))
    details.append(f"`{spec.path}.crt`" if spec.form == "pair" else f"`{spec.path}.conf`")
    return spec.name, " <br>".join(details)


def secrets_table() -> str:
    """Return the table of the machines' secrets in Markdown, followed by the secrets that no machine gets."""
    rows = [(kind.name, _holders(kind), _files(kind)) for kind in TABLE if kind.locations]
    withheld = ", ".join(kind.name for kind in TABLE if not kind.locations)
    return f"{_markdown([('secret', 'held by', 'file'), *rows])}\nNo machine's artifact contains these: {withheld}.\n"


def _holders(kind: Kind) -> str:
    usual = " (own)" if kind.per_machine else ""
    holders = (place.holder + (" (all machines')" if place.of_all_machines else usual) for place in kind.locations)
    return ", ".join(dict.fromkeys(holders))


def _files(kind: Kind) -> str:
    files = (f"`{place.path}` ({place.owner})".removesuffix(" (root)") for place in kind.locations)
    return " <br>".join(dict.fromkeys(files))
