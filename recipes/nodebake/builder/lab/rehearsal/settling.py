"""Decide when the workloads of a rehearsal have settled. Times are seconds of any one clock."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from nodebake.builder.lab.rehearsal.verdicts import Status, Verdict

_STABLE_S = 15  # for a controller to create its pods, and for a ready pod to crash
_RETRY_S = 30  # for a retry to start and to succeed
_DOOMED_S = 90  # for the rest to start after an image is known to be missing. It may be the pod network's


class Settling:
    """The verdicts over time.

    Args:
        read_log: Returns the last lines for a Verdict.log_path, or nothing if the container is gone.
    """

    def __init__(self, read_log: Callable[[str], Sequence[str]]) -> None:
        self.rows: dict[str, Verdict] = {}
        self._read_log = read_log
        self._failures: dict[str, Verdict] = {}  # the last one of each row, until the row is ready
        self._first_failures: dict[str, float] = {}
        self._seen: set[tuple[str, Status]] = set()
        self._progressed = 0.0  # when a row last reached a state that it never had. A crash loop is no progress
        self._changed = 0.0
        self._given_up: set[str] | None = None  # once the checks have begun: the rows that were not ready by then

    def expect_only_checks(self) -> None:
        """Stop waiting for the rows that are not ready by now, and for late changes. Wait for Jobs and probes."""
        self._given_up = {title for title, row in self.rows.items() if row.status in (Status.WAITING, Status.FAILED)}

    @property
    def awaited(self) -> dict[str, Verdict]:
        """The rows that are starting or failing, and during the checks those whose probes may still fail."""
        return {
            title: row
            for title, row in self.rows.items()
            if title not in (self._given_up or ())
            if row.status in (Status.WAITING, Status.FAILED) or (row.probe_wait and self._given_up is not None)
        }

    def observe(self, rows: Mapping[str, Verdict], now: float) -> None:
        """Take the current verdicts. Read logs at once, because Jobs and Helm delete failed pods."""
        states = {(title, row.status) for title, row in rows.items()}
        if states != {(title, row.status) for title, row in self.rows.items()}:
            self._changed = now
        if not states <= self._seen:
            self._progressed = now
        self._seen |= states | {(title, Status.WAITING) for title in rows}
        for title, row in rows.items():
            earlier = self._failures.get(title, row)
            if row.status is Status.READY:
                self._failures.pop(title, None)
            elif row.status is Status.FAILED and row != self.rows.get(title):
                self._first_failures.setdefault(title, now)
                self._failures[title] = row._replace(log=self._log(row) or earlier.log)
        self.rows = dict(rows)

    def is_settled(self, now: float) -> bool:
        """Return whether nothing is starting, and every failure was retried after all else had started."""
        awaited = self.awaited
        failed = [title for title, row in awaited.items() if row.status is Status.FAILED and not row.is_final]
        is_starting = any(row.status is not Status.FAILED for row in awaited.values())
        if not failed:
            return not is_starting and (self._given_up is not None or now - self._changed >= _STABLE_S)
        retried = [self._first_failures[title] for title in failed if not self.rows[title].missing_images]
        # Kubelets, Jobs and the controller double their pauses, so a pause is about as long as all earlier ones.
        next_retry = 2 * self._progressed - min(retried, default=self._progressed)
        if is_starting:
            return len(retried) < len(failed) and now >= next_retry + _DOOMED_S
        return now >= next_retry + _RETRY_S

    def result(self, injections: Iterable[tuple[str, Verdict]]) -> dict[str, Verdict]:
        """Return the final verdicts, with those of Snapshot.injections(). A row that still waits has failed."""
        # A controller may have deleted a pod that could not start.
        rows = {title: row for title, row in self._failures.items() if row.missing_images} | self.rows
        for title, row in self.rows.items():
            if row.is_recovering and row.status is Status.WAITING:
                reason = f"{row.reason} once, and has not run for as long again. Raise timeout="
                rows[title] = Verdict(Status.UNTESTABLE, reason, log=self._log(row))
            elif row.status in (Status.WAITING, Status.FAILED):
                reason = f"not ready in time: {row.reason}" if row.status is Status.WAITING else row.reason
                log = self._log(row) or self._failures.get(title, row).log
                rows[title] = row._replace(status=Status.FAILED, reason=reason, log=log)
            elif row.probe_wait:
                reason = f"a liveness probe can fail only after {row.probe_wait} s more. Raise timeout="
                rows[title] = Verdict(Status.UNTESTABLE, reason)
        for title, injected in injections:
            row = rows[title] if rows[title].status is Status.FAILED else injected
            rows[title] = row._replace(missing_images=sorted({*row.missing_images, *injected.missing_images}))
        return rows

    def _log(self, row: Verdict) -> Sequence[str]:
        return self._read_log(row.log_path) if row.log_path else ()
