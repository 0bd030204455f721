"""The number of retries of a failed download or upload, and their delays."""

from dataclasses import dataclass

_LONGEST_REQUEST = 30.0  # seconds that a server may ask to wait


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Timeouts and retry limits of a transfer. All times are in seconds."""

    connect: float = 5.0  # timeout for the connection
    read: float = 120.0  # timeout for the next bytes; a pull-through cache may be silent until it has the whole file
    attempts: int = 5  # attempts in a row without progress
    pause: float = 0.5  # delay before the second attempt; doubled before each later attempt

    def delay(self, attempts: int, retry_after: float) -> float:
        """Return the delay before the next attempt, in seconds.

        Args:
            attempts: Number of attempts in a row that have failed.
            retry_after: Delay in seconds that the server asked for, or 0.
        """
        return max(self.pause * 2 ** (attempts - 1), min(retry_after, _LONGEST_REQUEST))
