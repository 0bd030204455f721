"""Store which tasks are up to date, and detect changed files."""

import os
import sqlite3
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

from doit.dependency import FileChangedChecker, SqliteDB

from nodebake.builder.util import atomic
from nodebake.builder.util.hashing import sha256_of

COMMIT_INTERVAL = 2.0  # seconds between two commits of the state; SIGKILL loses the work since the last one
_LOCK_TIMEOUT = 600  # seconds that one connection waits for the other, whose write a busy disk can stall


class State(SqliteDB):  # type: ignore[misc]
    """doit's state database, committed every few seconds instead of at exit.

    The state of a task is deleted when the task begins. If the task is interrupted, some targets may be new and others
    old, so it has to run again. The new state is written only after the task's outputs are synced to the disk. A crash
    can therefore lose state, which costs a rebuild, but it never leaves state that is wrong.
    """

    def __init__(self, name: str, codec: Any, *, module_name: str | None = None) -> None:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        super().__init__(name, codec, module_name=module_name)
        self._finished: list[str] = []
        self._committed = time.monotonic()
        self._committer = ThreadPoolExecutor(1)  # the build continues while the disk writes
        self._last_commit: Future[None] | None = None

    def _sqlite3(self, name: str) -> sqlite3.Connection:
        connection: sqlite3.Connection = super()._sqlite3(name)
        connection.execute(f"pragma busy_timeout={_LOCK_TIMEOUT * 1000}")
        connection.execute("pragma journal_mode=wal")
        connection.execute("pragma synchronous=off")
        return connection

    def set(self, task_id: str, dependency: str, value: Any) -> None:
        super().set(task_id, dependency, value)
        if dependency == "deps:":  # the last value that doit stores for a finished task
            self._finished.append(task_id)
            if self._is_commit_due():
                self._begin_commit()

    def remove(self, task_id: str) -> None:
        super().remove(task_id)
        self._conn.commit()

    def dump(self) -> None:
        self._conn.commit()  # after remove_all(), this connection still has the write lock
        self._begin_commit().result()
        self._committer.shutdown()
        super().dump()

    def _is_commit_due(self) -> bool:
        is_idle = self._last_commit is None or self._last_commit.done()
        return is_idle and time.monotonic() - self._committed > COMMIT_INTERVAL

    def _begin_commit(self) -> Future[None]:
        """Commit the finished tasks in the background. First wait for the last commit, and raise its error."""
        if self._last_commit is not None:
            self._last_commit.result()
        rows = [(task_id, self.codec.encode(self._cache[task_id])) for task_id in self._finished]
        self._dirty.difference_update(self._finished)
        self._finished.clear()
        self._committed = time.monotonic()
        self._last_commit = self._committer.submit(self._commit, rows, atomic.pending_syncs())
        return self._last_commit

    def _commit(self, rows: Sequence[tuple[str, str]], outputs: Sequence[Path]) -> None:
        atomic.sync(outputs)
        with closing(self._sqlite3(self.name)) as connection:  # a connection belongs to one thread
            connection.executemany("insert or replace into doit values (?,?)", rows)
            connection.commit()


class Checker(FileChangedChecker):  # type: ignore[misc]
    """Compare files by size and modification time. If only the time differs, compare their SHA-256.

    Each file is hashed once per run. The state of a file is (modification time in ns, size in bytes, SHA-256 in hex).
    """

    def check_modified(self, file_path: str, file_stat: os.stat_result, state: Sequence[Any]) -> bool:
        time, size, digest = state
        if file_stat.st_size != size:
            return True
        return file_stat.st_mtime_ns != time and sha256_of(Path(file_path)) != str(digest)

    def get_state(self, dep: str, current_state: Sequence[Any] | None) -> tuple[int, int, str] | None:
        path = Path(dep)
        stat = path.stat()
        if current_state and tuple(current_state[:2]) == (stat.st_mtime_ns, stat.st_size):
            return None
        return stat.st_mtime_ns, stat.st_size, sha256_of(path)
