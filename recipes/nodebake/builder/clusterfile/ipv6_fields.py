"""Parse the IPv6 values of the cluster file. Each function returns a value, or raises Malformed with a remedy."""

from contextlib import suppress
from ipaddress import IPv6Address, IPv6Network
from typing import Final

from nodebake.builder.clusterfile.fields import Malformed

_USABLE: Final = (IPv6Network("2000::/3"), IPv6Network("fc00::/7"))  # RFC 4291 and RFC 4193


def address(text: str) -> IPv6Address:
    """Parse an address without a zone, which could be any text."""
    with suppress(ValueError):
        if "%" not in text:
            return IPv6Address(text)
    raise Malformed("this is not an IPv6 address", "Write it without prefix length and zone, like fd00:10::11.")


def subnet(text: str, widest: int, narrowest: int) -> IPv6Network:
    """Parse a global or unique local network whose prefix length is within the limits."""
    first, _, prefix = text.partition("/")
    try:
        parsed = IPv6Network(f"{address(first)}/{prefix}", strict=False)
    except ValueError, Malformed:
        raise Malformed("this is not an IPv6 network", f"Write a network like fd00:10::/{widest}.") from None
    if not widest <= parsed.prefixlen <= narrowest:
        raise Malformed(f"{parsed} has an unsupported size", f"Use a prefix length from /{widest} to /{narrowest}.")
    if not any(map(parsed.subnet_of, _USABLE)):
        raise Malformed(f"{parsed} is neither global nor unique local", "Use your site's prefix, or part of fd00::/8.")
    if parsed[0] != address(first):
        raise Malformed(f"{text} is not a network address in CIDR notation", f"Write {parsed}.")
    return parsed
