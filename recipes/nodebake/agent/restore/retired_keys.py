"""Let the operator decide about data with a retired backup key. Anybody who has an old ISO can write such data."""

from __future__ import annotations

from ..host.log import printable
from ..host.question import confirm


def are_trusted(subject: str) -> bool:
    """Ask whether to restore something that only a retired key opens. --yes does not answer this question."""
    print(f"Only a retired backup key opens {printable(subject, 2000)}.")
    print("A thief with an earlier ISO and with write access to the backup target could have forged that data.")
    return confirm("Restore it nevertheless?")
