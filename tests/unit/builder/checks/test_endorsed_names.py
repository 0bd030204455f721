"""A worker's name is compared with an endorsement's name constraints as clients compare it (RFC 5280, 4.2.1.10)."""

import pytest
from cryptography import x509

from nodebake.builder.checks.endorsements import _permits


@pytest.mark.parametrize(
    ("constraint", "is_permitted"),
    [
        ("w1.fra1.example.org", True),
        ("fra1.example.org", True),
        ("example.org", True),
        ("ample.org", False),
        ("w2.fra1.example.org", False),
        ("w1", False),
    ],
)
def test_a_domain_permits_the_workers_below_it(constraint: str, is_permitted: bool) -> None:
    assert _permits({x509.DNSName: {constraint}}, "w1.fra1.example.org") == is_permitted
