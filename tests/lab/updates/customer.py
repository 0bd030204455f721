"""A client that writes numbered notes through the HTTP server of the chart `notes`, and the record of its writes.

As a program, it takes the server's URL. It prints a line for each write: its number, the times of the request and the
answer in seconds since 1970, and "ok" or the error.
"""

import http.client
import itertools
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

OK = "ok"


@dataclass(frozen=True)
class Write:
    number: int
    sent: float
    answered: float


def acknowledged(log: Path) -> list[Write]:
    """Return the writes in the program's output that the database has committed, in order."""
    return [Write(int(number), float(sent), float(end)) for number, sent, end, result in _read(log) if result == OK]


def errors(log: Path, since: float) -> list[str]:
    """Return the errors of the writes that were sent after a time."""
    return [result for _, sent, _, result in _read(log) if result != OK and float(sent) > since]


def _read(log: Path) -> list[list[str]]:
    complete_lines = log.read_text().split("\n")[:-1]
    return [line.split(" ", 3) for line in complete_lines]


def main(url: str) -> None:
    for number in itertools.count(1):
        sent = time.time()
        connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=5)
        try:
            connection.request("GET", f"/cgi-bin/write?{number}")
            result = " ".join(connection.getresponse().read().decode().split())
        except (OSError, http.client.HTTPException) as error:
            result = repr(error)
        finally:
            connection.close()
        print(f"{number} {sent:.3f} {time.time():.3f} {result}", flush=True)
        time.sleep(0.3)  # more writes would take a large part of a small host's processor time


if __name__ == "__main__":
    main(*sys.argv[1:])
