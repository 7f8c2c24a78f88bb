"""Keeps the launch's record in its run folder, and tells the user how the launch differs from the one that it continues."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import Any

from lighthouse.common import ownership
from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.common.formats import FormatError
from lighthouse.history.event import Event
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.lineage import changes, search
from torchft_plus.core.launch.lineage.training import Writers
from torchft_plus.core.process import provenance
from torchft_plus.core.process.command import digest
from torchft_plus.core.process.provenance import Provenance
from torchft_plus.core.process.shown_settings import without_credentials
from torchft_plus.core.process.typed_json import validated
from torchft_plus.core.process.verify_orders import AUTOSAVE

_MOST_PLACES = 8


class LaunchRecorder:
    """Follows the events in the launcher's loop. Only the constructor and ``close`` wait for storage.

    Args:
        run, folder, environment, run_id: as for ``Supervisor``.
        say: prints a message.
        in_background: runs its calls in order, on another thread.

    Raises:
        ConfigError: a later release has begun this launch.
    """

    def __init__(
        self,
        run: RunFile,
        folder: Path,
        environment: Mapping[str, str],
        run_id: str,
        say: Callable[[str], None],
        in_background: Callable[[Callable[[], None]], None],
    ) -> None:
        self._path = folder / provenance.FILE
        self._say = say
        self._in_background = in_background
        adopted = None
        try:
            with contextlib.suppress(OSError):
                adopted = search.read(folder)
        except FormatError as error:
            raise ConfigError(f"{error}.") from error
        launch = adopted or search.new_launch(run, folder, environment)
        self.launch = replace(launch, submission=run_id and f"run {digest(run_id)}", ended=None)
        self._searching: Future[Provenance | None] | None = None
        """The search for the launch that this one continues, until ``tick`` has taken its result."""
        self._noted: Provenance | None = None
        """That launch as a rank has found it beside the checkpoints. It counts if its run folder is gone."""

    def start(self) -> None:
        """Store the record. Call when the launch can no longer be refused."""
        self._store()
        launch = self.launch
        start_reading(lambda: search.add_to_index(launch))
        self._search()

    def feed(self, event: Event) -> None:
        """Take an event from any log."""
        launch = self.launch
        if event.kind == "quorum":
            self._update(quorums=provenance.with_quorum(launch.quorums, event.integer("quorum_id")))
        elif event.kind == "configured":
            self._configured(event)
        elif event.kind == "predecessor" and not launch.continues:
            with contextlib.suppress(FormatError):
                self._noted = provenance.decoded(event.text("note"), "the note of an earlier launch")
        elif event.kind == "autosaving" and event.fields.get("named"):
            self._add_place(event.text("folder"))
        elif event.kind == "saved" and event.fields.get("resumable", True):
            self._saved(event)

    def tick(self) -> None:
        """Print the differences as soon as they are known."""
        old = None
        if self._searching is not None:
            if not self._searching.done():
                return
            if self._searching.exception() is None:
                old = self._searching.result()
            self._searching = None
        if old is None and self._noted is not None and self._is_of_checkpoint(self._noted):
            old = replace(self._noted, folder="")
        self._noted = None
        if old is not None and not self.launch.continues:
            lines = changes.changes_between(old, self.launch)
            self._update(continues=old.id, root=old.root or old.id, changes=lines)
            self._say(changes.announcement(old, self.launch, str(self._path)))

    def close(self, has_finished: bool) -> None:
        """Record the end of the launch."""
        if self._searching is not None:
            ends_within(self._searching, search.SEARCH_S)
        self.tick()
        self._update(ended=time.time(), has_output=self.launch.has_output or has_finished)

    def _configured(self, event: Event) -> None:
        """The first such event shows the start of the launch. A later one may show an ``update``."""
        with contextlib.suppress(ValueError):
            self._update(resolved=validated(dict[str, str], event.fields.get("settings")))
        if self.launch.from_step is None:
            self._add_place(event.text("checkpoints"))
            self._update(from_step=event.integer("base_step"), from_quorum=event.integer("base_quorum_id"))
            self._search()

    def _saved(self, event: Event) -> None:
        folder = event.text("path").rpartition("/")[0].partition(f"/{ownership.OWN_FOLDER}/")[0]
        if folder and event.text("name") != AUTOSAVE:
            if not self.launch.has_output:  # A branch has only started from the folder that it has named.
                self._update(places=())
            self._add_place(folder)
        self._update(has_output=True)

    def _is_of_checkpoint(self, note: Provenance) -> bool:
        return note.id != self.launch.id and Writers([note]).of(self.launch) is not None

    def _search(self) -> None:
        launch = self.launch

        def find() -> Provenance | None:
            found = search.Search()
            found.around(launch)
            others = (one for one in found.launches.values() if one.id != launch.id)
            return Writers(others).of(launch)

        if launch.from_quorum and not launch.continues:
            self._searching = start_reading(find)

    def _add_place(self, folder: str) -> None:
        launch = self.launch
        place = without_credentials(folder) if "://" in folder else folder and os.path.normpath(folder)
        is_own = f"{place}/".startswith(f"{launch.folder}/")
        if place and not is_own and place not in launch.places and len(launch.places) < _MOST_PLACES:
            self._update(places=(*launch.places, place))

    def _update(self, **fields: Any) -> None:
        if any(getattr(self.launch, name) != value for name, value in fields.items()):
            self.launch = replace(self.launch, **fields)
            self._store()

    def _store(self) -> None:
        def write() -> None:
            with contextlib.suppress(OSError):  # The event logs report a run folder that fails.
                ownership.write_own(self._path, provenance.encoded(self.launch))

        self._in_background(write)
