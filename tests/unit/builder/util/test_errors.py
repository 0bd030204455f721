"""Errors of the operating system as errors for users."""

import errno
from pathlib import Path

import pytest

from nodebake.builder.util.errors import BakeError, os_errors


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (OSError(errno.EACCES, "Permission denied", "site/key"), "site/key: cannot read it: Permission denied"),
        (OSError(errno.EIO, "Input/output error"), "site: cannot read it: Input/output error"),
        (OSError("a piece is missing"), "site: cannot read it: a piece is missing"),
    ],
)
def test_an_os_error_is_reported_with_its_file_and_its_reason(error: OSError, message: str) -> None:
    with pytest.raises(BakeError) as raised, os_errors("cannot read it", where=Path("site"), remedy="try again"):
        raise error
    assert str(raised.value) == f"{message}\n  -> try again"
