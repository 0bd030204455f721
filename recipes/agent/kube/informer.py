"""Informer a collection of Kubernetes objects in memory, with one list request and then a watch."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Mapping
from typing import Generic, NoReturn, TypeVar

from ..protocol.types import Json
from .backoff import RetryLoop
from .client import Api, ApiError

log = logging.getLogger(__name__)

Kept = TypeVar("Kept")

_GONE = 410


class Informer(Generic[Kept]):
    """A local copy of a collection: object name -> the part of the object that is stored.

    One thread calls run(). Any thread may read. `synced` is set as soon as the first list is complete.
    """

    def __init__(
        self,
        what: str,
        api: Api,
        path: str,
        keep: Callable[[Json], Kept | None],
        changed: Callable[[str, Kept | None, Kept | None], None],
        complete: Callable[[], None],
        *,
        query: Mapping[str, str] | None = None,
        accept: tuple[str, str] = ("application/json", "application/json"),
        page: int = 500,
    ) -> None:
        """Prepare the mirror.

        what: name of the collection in the log
        path: URL path of the collection
        keep: returns the part of an object to store, or None to store nothing. This part should be small, and equal to
            the previous one if nothing relevant changed.
        changed: called for each difference with the name, the old part and the new part. None means not stored.
        complete: called after each complete list
        query: selectors, for lists and watches
        accept: media types of lists and of watches
        page: number of objects in one answer; each object may have 1.5 MB
        """
        self.synced = threading.Event()
        self._what = what
        self._api = api
        self._path = path
        self._query = dict(query or {})
        self._keep = keep
        self._changed = changed
        self._complete = complete
        self._accept = accept
        self._page = str(page)
        self._items: dict[str, Kept] = {}
        self._broken: dict[str, str] = {}

    def get(self, name: str) -> Kept | None:
        return self._items.get(name)

    def names(self) -> list[str]:
        return list(self._items)

    def run(self) -> NoReturn:
        retry = RetryLoop(self._what)
        version: str | None = None
        while True:
            try:
                if version is None:
                    version = self._list()
                    retry.succeeded()
                started = time.monotonic()
                for kind, item in self._api.watch(
                    self._path, {**self._query, "resourceVersion": version}, self._accept[1]
                ):
                    version = item["metadata"]["resourceVersion"]
                    if kind != "BOOKMARK":
                        self._take(item, gone=kind == "DELETED")
                    retry.succeeded()
                time.sleep(max(0.0, started + 1 - time.monotonic()))  # the API server may end each watch immediately
            except ApiError as refused:
                if refused.status == _GONE:  # normal: the API server no longer has this version, so list again
                    version = None
                    time.sleep(random.uniform(0, 1))  # noqa: S311
                else:
                    time.sleep(retry.failed(refused))
            except Exception as error:
                time.sleep(retry.failed(error))

    def _list(self) -> str:
        """Read the whole collection. Returns the resourceVersion from which a watch continues."""
        names: set[str] = set()
        query = {**self._query, "limit": self._page}
        while True:
            page = self._api.call("GET", self._path, query=query, accept=self._accept[0])
            for item in page["items"] or ():  # null if only metadata was requested and there are no objects
                names.add(str(item["metadata"]["name"]))
                self._take(item)
            follow = page["metadata"].get("continue")
            if not follow:
                break
            query["continue"] = follow
        for name in self._items.keys() - names:
            self._put(name, None)
        self.synced.set()
        self._complete()
        return str(page["metadata"]["resourceVersion"])

    def _take(self, item: Json, *, gone: bool = False) -> None:
        name = str(item["metadata"]["name"])
        try:
            kept = None if gone else self._keep(item)
        except (ValueError, KeyError, TypeError) as error:  # keep the part that is stored
            if self._broken.get(name) != str(error):
                log.info(f"{self._what}: cannot parse {name}: {type(error).__name__}: {error}")
                self._broken[name] = str(error)
            return
        self._broken.pop(name, None)
        self._put(name, kept)

    def _put(self, name: str, kept: Kept | None) -> None:
        before = self._items.get(name)
        if kept is None:
            self._items.pop(name, None)
        else:
            self._items[name] = kept
        if before != kept:
            self._changed(name, before, kept)
