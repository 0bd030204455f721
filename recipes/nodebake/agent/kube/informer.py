"""Keep a copy of a collection of Kubernetes objects in memory, with one list request and then a watch."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import NoReturn

from nodebake.protocol.types import Json

from .backoff import RetryLoop
from .client import Api, ApiError

log = logging.getLogger(__name__)

_UNSERVED_RETRY_S = 60


class Informer[Cached]:
    """A cache of a collection: object name -> the relevant part of the object.

    In a collection of all namespaces, names are not unique. There, the name of an object is NAMESPACE/NAME.

    One thread calls run(). Any thread may read.

    Args:
        title: Name of the collection in the log, a plural noun such as "Nodes".
        api: A client that no other thread uses.
        path: URL path of the collection.
        transform: Returns the part of an object to cache, or None to cache nothing. This part should be small, and
            equal to the previous one if nothing relevant has changed.
        on_change: Called for each difference with the name, the old part and the new part. None means not cached.
        on_sync: Called after each complete list.
        query: Selectors for lists and watches.
        accept: Media types of lists and of watches.
        page: Number of objects in one response. Each object may have 1.5 MB.
        is_optional: Whether an API server may lack the kind. The collection then counts as empty.

    Attributes:
        synced: Set as soon as the first list is complete.
    """

    def __init__(
        self,
        title: str,
        api: Api,
        path: str,
        transform: Callable[[Json], Cached | None],
        on_change: Callable[[str, Cached | None, Cached | None], None],
        on_sync: Callable[[], None],
        *,
        query: Mapping[str, str] | None = None,
        accept: tuple[str, str] = ("application/json", "application/json"),
        page: int = 500,
        is_optional: bool = False,
    ) -> None:
        self.synced = threading.Event()
        self._title = title
        self._api = api
        self._path = path
        self._query = dict(query or {})
        self._transform = transform
        self._on_change = on_change
        self._on_sync = on_sync
        self._list_type, self._watch_type = accept
        self._page = str(page)
        self._is_optional = is_optional
        self._items: dict[str, Cached] = {}
        self._parse_errors: dict[str, str] = {}  # name -> the error that was logged last
        self._resource_version: str | None = None  # from which the next watch continues; None requires a list
        self._retry = RetryLoop(f"watch {title}")

    def get(self, name: str) -> Cached | None:
        """Return the cached part of an object, or None."""
        return self._items.get(name)

    def names(self) -> list[str]:
        """Return the names of all cached objects."""
        return list(self._items)

    def run(self) -> NoReturn:
        """Keep the cache up to date, and retry after every error."""
        while True:
            try:
                if self._resource_version is None:
                    self._resource_version = self._list()
                    self._retry.succeeded()
                self._watch(self._resource_version)
            except Exception as error:
                if isinstance(error, ApiError) and error.status == HTTPStatus.GONE:
                    log.debug("listing %s again: the API server no longer has the cached version", self._title)
                    self._resource_version = None
                    time.sleep(random.uniform(0, 1))  # noqa: S311 - not a secret
                elif isinstance(error, ApiError) and error.status == HTTPStatus.NOT_FOUND and self._is_optional:
                    log.debug("this version of Kubernetes has no %s", self._title)
                    self._resource_version = None
                    self._finish_list(set())
                    time.sleep(_UNSERVED_RETRY_S)
                else:
                    time.sleep(self._retry.failed(error))

    def _list(self) -> str:
        """Read the whole collection, and return the resourceVersion from which a watch continues."""
        names: set[str] = set()
        query = {**self._query, "limit": self._page}
        while True:
            page = self._api.call("GET", self._path, query=query, accept=self._list_type)
            for item in page["items"] or ():  # null if only metadata was requested and there are no objects
                names.add(self._name(item))
                self._update(item)
            continue_token = page["metadata"].get("continue")
            if not continue_token:
                break
            query["continue"] = continue_token
        self._finish_list(names)
        return str(page["metadata"]["resourceVersion"])

    def _finish_list(self, names: set[str]) -> None:
        """Forget all objects that do not have one of these names, and report that the cache is complete."""
        for name in self._items.keys() - names:
            self._store(name, None)
        log.debug("listed %d %s", len(names), self._title)
        self.synced.set()
        self._on_sync()

    def _watch(self, resource_version: str) -> None:
        """Apply events to the cache until the API server ends the watch."""
        started = time.monotonic()
        query = {**self._query, "resourceVersion": resource_version}
        for event_type, item in self._api.watch(self._path, query, self._watch_type):
            self._resource_version = item["metadata"]["resourceVersion"]
            if event_type != "BOOKMARK":
                self._update(item, is_deleted=event_type == "DELETED")
            self._retry.succeeded()
        time.sleep(max(0.0, started + 1 - time.monotonic()))  # the API server may end each watch immediately

    def _name(self, item: Json) -> str:
        metadata = item["metadata"]
        if "namespace" in metadata and "/namespaces/" not in self._path:
            return f"{metadata['namespace']}/{metadata['name']}"
        return str(metadata["name"])

    def _update(self, item: Json, *, is_deleted: bool = False) -> None:
        name = self._name(item)
        try:
            cached = None if is_deleted else self._transform(item)
        except (ValueError, KeyError, TypeError) as error:
            reason = f"{type(error).__name__}: {error}"
            if self._parse_errors.get(name) != reason:
                log.warning("cannot parse %s, one of the %s: %s. Ignoring this version", name, self._title, reason)
                self._parse_errors[name] = reason
            return
        self._parse_errors.pop(name, None)
        self._store(name, cached)

    def _store(self, name: str, cached: Cached | None) -> None:
        before = self._items.get(name)
        if cached is None:
            self._items.pop(name, None)
        else:
            self._items[name] = cached
        if before != cached:
            self._on_change(name, before, cached)
