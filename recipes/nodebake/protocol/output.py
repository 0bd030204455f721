"""End quietly if nobody reads standard output any longer, as in `nodebake status | head`."""

from __future__ import annotations

import os
import select
import sys


def discard_if_closed(error: BaseException) -> bool:
    """Return whether an error means that the reader of standard output has ended. If so, discard further output."""
    if not isinstance(error, BrokenPipeError):
        return False
    poller = select.poll()
    poller.register(sys.stdout, select.POLLERR)
    if not poller.poll(0):  # a closed network connection raises the same error
        return False
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes it again at exit
    return True
