"""A rank's part in the record of its launch (``provenance.py``): what only it knows, and the notes beside the checkpoints."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import Any

from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.common.events import ENVIRONMENT_VARIABLE as EVENTS_VARIABLE
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.saves.storage import Storage
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.process import provenance
from torchft_plus.core.process.command import Command
from torchft_plus.core.process.documents import OverLimit, parse_toml
from torchft_plus.core.process.launch_id import launch_id
from torchft_plus.core.process.named_files import LAUNCHER_TABLES, SETTINGS, named_files, training_keys
from torchft_plus.core.process.provenance import Provenance
from torchft_plus.core.process.shown_settings import ShownSettings, without_credentials
from torchft_plus.core.process.verify_orders import REHEARSAL_VARIABLE, is_verifying

logger = logging.getLogger(__name__)

_EXIT_S = 1.0
"""The wait for a note that is being written, at shutdown. Then only the run folder records the launch."""
_MOST_HANGING = 3
_MOST_BYTES_OF_SETTINGS = 64 << 10


class LaunchNotes(StepObserver):
    """Only rank 0 of a launched group acts. It reads and writes on other threads, and no failure reaches the training."""

    def __init__(self, job: JobServices) -> None:
        self._job = job
        is_trial = is_verifying() or bool(os.environ.get(REHEARSAL_VARIABLE))
        self._id = "" if job.settings.group_rank or is_trial else launch_id()
        """Empty unless this rank acts."""
        self.config: Mapping[str, object] | None = None
        """A trainer's complete settings as plain values. Without them, the script's arguments are recorded."""
        self.folder: tuple[Storage, str] | None = None
        """The checkpoint folder, if the front end keeps records of its own there. Set both before the first step."""
        self._note: Provenance | None = None
        """None before the first step."""
        self._resolved: Mapping[str, str] | None = None
        self._has_reported = False
        self._stored: Sequence[int] = ()
        """The entries of ``Provenance.quorums`` that are known to have a note."""
        self._work: list[Future[None]] = []
        if self._id:
            job.events.listeners.append(self._on_event)

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        """See ``StepObserver``."""
        quorum = self._job.status.quorum
        if not self._id or quorum is None:
            return
        if self._note is None:
            # Each agent of a launcher has a folder of its own in the run folder.
            run_folder = re.sub(r"(/hosts/[^/]+)?/events$", "", os.environ.get(EVENTS_VARIABLE, ""))
            self._note = Provenance(
                self._id,
                time.time(),
                run_folder,
                from_step=quorum.base.step,
                from_quorum=quorum.base.quorum_id,
                places=[without_credentials(self.folder[0].describe(self.folder[1]))] if self.folder else [],
                has_output=True,
            )
        self._follow(quorum.quorum_id)
        if quorum.replica_rank == 0 and not self._has_reported:
            self._has_reported = True
            self._start(self._report, self._note)

    def before_shutdown(self) -> None:
        """Give a short job's report and note the time to be written."""
        for work in self._work:
            if not ends_within(work, _EXIT_S):
                break

    def _follow(self, quorum_id: int) -> None:
        assert self._note is not None
        quorums = provenance.with_quorum(self._note.quorums, quorum_id)
        if quorums is not self._note.quorums:
            self._note = replace(self._note, quorums=quorums)

    def _on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind != "saving" or self._note is None or self.folder is None:
            return
        # A script may only have started from that folder, and save elsewhere.
        saves_in = self._job.saves.checkpoints.folder
        if saves_in is None or saves_in[1] != self.folder[1]:
            return
        if (quorum := self._job.status.quorum) is not None:
            self._follow(quorum.quorum_id)
        self._work = [work for work in self._work if not work.done()]
        if self._stored != self._note.quorums and len(self._work) < _MOST_HANGING:
            self._start(self._store, self._note)

    def _start(self, work: Callable[[Provenance], None], note: Provenance) -> None:
        def run() -> None:
            try:
                work(note)
            except Exception as error:  # noqa: BLE001 - the libraries behind fsspec have their own exceptions
                logger.info("the record of this launch is incomplete: %s", without_credentials(str(error)))

        with contextlib.suppress(RuntimeError):  # No thread can start while Python exits.
            self._work.append(start_reading(run))

    def _report(self, note: Provenance) -> None:
        """Tell the launcher the settings and the start, and then the note of the launch that wrote the checkpoint."""
        self._job.events.emit(
            "configured",
            base_step=note.from_step,
            base_quorum_id=note.from_quorum,
            checkpoints=next(iter(note.places), ""),
            settings=self._settings(note),
        )
        if self.folder is None or not note.from_quorum:
            return
        storage, root = self.folder
        noted = provenance.notes_among(storage.names(f"{root}/{provenance.NOTES}"))
        first = provenance.first_of_launch(note.from_quorum, noted)
        if first is not None and noted[first] != self._id:
            name = provenance.note_name(first, noted[first])
            if data := storage.read_record(f"{root}/{provenance.NOTES}/{name}", provenance.MOST_BYTES):
                self._job.events.emit("predecessor", note=data.decode())

    def _store(self, note: Provenance) -> None:
        assert self.folder is not None
        storage, root = self.folder
        noted = provenance.notes_among(storage.names(f"{root}/{provenance.NOTES}"))
        own = [first for first, launch in noted.items() if launch == self._id]
        for first in note.quorums:
            if provenance.first_of_launch(first, own) is None:
                data = provenance.encoded(replace(note, quorums=[first], resolved=self._settings(note)))
                storage.write_record(
                    f"{root}/{provenance.NOTES}/{provenance.note_name(first, self._id)}", data
                )
        self._stored = note.quorums

    def _settings(self, note: Provenance) -> Mapping[str, str]:
        if self._resolved is None:
            shown = ShownSettings(os.environ, note.folder)
            if self.config is None:
                _add_script(shown, sys.argv)
            else:
                shown.add("", self.config)
            self._resolved = shown.values
        return self._resolved


def _add_script(shown: ShownSettings, argv: Sequence[str]) -> None:
    """Add a script's arguments, and the keys of the settings files among them."""
    shown.add("script", os.path.basename(argv[0]))
    shown.add_arguments(argv[1:])
    for path, data in named_files(Command(argv)).items():
        if not path.endswith(SETTINGS) or len(data) > _MOST_BYTES_OF_SETTINGS:
            continue
        from torchft_plus.core.process.yaml_documents import parse_yaml  # Not every rank needs yaml.

        parse = parse_toml if path.endswith(".toml") else parse_yaml
        with contextlib.suppress(ValueError, OverLimit):
            for key, value in training_keys(data, parse, LAUNCHER_TABLES):
                shown.add(f"{Path(path).name}:{key}", value, only_numbers=True)
