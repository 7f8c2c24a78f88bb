"""Follows a collection of Kubernetes objects: it lists them once, and then receives only their changes."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from urllib.parse import quote

from lighthouse.common.kubernetes import KubernetesApi
from lighthouse.common.web_api import ApiError
from torchft_plus.core.launch.backends.kubernetes_objects import Json

logger = logging.getLogger(__name__)

_SILENT_WATCH_S = 40.0
"""The wait for data on a watch of Kubernetes objects."""
_PAGE_ITEMS = 500
_FIRST_BACKOFF_S = 0.5
_LONGEST_BACKOFF_S = 30.0


@dataclass(frozen=True, slots=True)
class Receiver[Item]:
    """How a watch passes its objects on. It calls these from its own thread."""

    read: Callable[[Json], Item]
    take_all: Callable[[list[Item]], None]
    take: Callable[[Item, bool], None]
    """Takes an object that has changed, and whether it no longer exists."""


def list_all[Item](api: KubernetesApi, path: str, read: Callable[[Json], Item]) -> tuple[list[Item], str]:
    """Return the objects at ``path``, which has a query, and the listing's resource version. Raises ApiError."""
    items: list[Item] = []
    position = ""
    while True:
        page = api.call("GET", f"{path}&limit={_PAGE_ITEMS}{position}")[1]
        items += map(read, page["items"])
        if not (token := page["metadata"].get("continue")):
            return items, page["metadata"]["resourceVersion"]
        position = f"&continue={quote(token)}"


class Watch[Item]:
    """Keeps a receiver up to date.

    Args:
        api: The API server.
        paths: The collection with its selector, in each version of its API. The first that exists is used.
        receiver: Takes the objects.
        closing: Ends the thread, at the latest when the server next ends the watch.
    """

    def __init__(
        self, api: KubernetesApi, paths: Sequence[str], receiver: Receiver[Item], closing: threading.Event
    ) -> None:
        self._api = api
        self._paths = paths
        self._path = paths[0]
        self._receiver = receiver
        self._closing = closing
        self._version = ""
        """The resource version that the receiver has. Empty if it needs a listing."""
        self._thread = threading.Thread(target=self._run, name="kubernetes watch", daemon=True)

    def list(self) -> None:
        """Pass all objects to the receiver. Raises ApiError."""
        for path in self._paths:
            try:
                items, self._version = list_all(self._api, path, self._receiver.read)
            except ApiError as error:
                if error.status != 404 or path == self._paths[-1]:
                    raise
            else:
                self._path = path
                self._receiver.take_all(items)
                return

    def start(self) -> None:
        """Start the thread, unless it has been started."""
        if self._thread.ident is None:
            self._thread.start()

    def _run(self) -> None:
        backoff_s = _FIRST_BACKOFF_S
        has_warned = False
        while not self._closing.is_set():
            began_s = time.monotonic()
            try:
                self._follow()
                has_warned = False
            except (ApiError, LookupError, TypeError) as error:  # The last two come from a malformed reply.
                # A single broken connection is normal, for example while an API server is upgraded.
                if backoff_s > _FIRST_BACKOFF_S and not has_warned:
                    has_warned = True
                    logger.warning(
                        "The launcher cannot follow the run's objects, and keeps trying: %s", error
                    )
            else:
                # A watch that ends at once is no success, or the server would be called in a loop.
                if time.monotonic() - began_s > _FIRST_BACKOFF_S:
                    backoff_s = _FIRST_BACKOFF_S
                    continue
            if backoff_s == _LONGEST_BACKOFF_S:  # A proxy may let listings pass, but no watch.
                self._version = ""
            self._closing.wait(backoff_s)
            backoff_s = min(2 * backoff_s, _LONGEST_BACKOFF_S)

    def _follow(self) -> None:
        """List if necessary, and then watch until the server ends that."""
        if not self._version:
            self.list()
        try:
            self._watch()
        except ApiError as error:
            if error.status not in (404, 410):
                raise
            self._version = ""

    def _watch(self) -> None:
        # The server ends a healthy watch before the deadline, so silence means that the connection is dead.
        silence_s = _SILENT_WATCH_S
        query = f"watch=true&allowWatchBookmarks=true&timeoutSeconds={round(0.75 * silence_s)}"
        for event in self._api.stream(f"{self._path}&{query}&resourceVersion={self._version}", silence_s):
            if self._closing.is_set():
                return
            if event["type"] == "ERROR":
                # Usually 410: the server no longer has the changes since that version.
                self._version = ""
                return
            if event["type"] != "BOOKMARK":
                self._receiver.take(self._receiver.read(event["object"]), event["type"] == "DELETED")
            self._version = event["object"]["metadata"]["resourceVersion"]
