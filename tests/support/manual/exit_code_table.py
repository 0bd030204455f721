"""Generate the manual's table of first-boot exit codes."""

from nodebake.protocol.exit_codes import FIRST_BOOT_REASONS


def table() -> str:
    """Return each code with its reason."""
    rows = "".join(f"| {code} | {reason} |\n" for code, reason in FIRST_BOOT_REASONS.items())
    return f"| code | reason |\n|---|---|\n{rows}"
