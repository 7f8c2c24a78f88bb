"""Reads an iterable from any position, and checks that a restored loader gives the batches that it gave before.

A loader's ``state_dict`` can be lossy: a shuffle buffer is usually not part of it. So the reader keeps a running sum of
the fingerprints of all batches, and shares two things with the other groups. The *reference* is a loader state that at
least ``CHECKED_BATCHES`` batches have followed, or the start of an epoch. The *check* is the sum at a recent position.
A restored reader must reproduce the check. If it does not, it reads again from the start of the epoch, and then from the
start of the data. If no attempt gives the same batches, they may be augmented at random, so the attempts are repeated
with only their integers and text compared.
"""

from __future__ import annotations

import copy
import itertools
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from enum import Enum, auto
from typing import Any, NamedTuple

from lighthouse.common.formats import check_format
from torchft_plus.core.data.checks.batch_digest import LABEL_BITS, contents_of
from torchft_plus.core.data.sources.closing import close_reader, keeps_workers, one_pass, stop_workers
from torchft_plus.core.data.streams.hugging_face import HuggingFaceStreams
from torchft_plus.core.data.streams.reader_state import FORMAT, from_json, to_json
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.digest import MASK

logger = logging.getLogger(__name__)

CHECKED_BATCHES = 32
"""A loader state is used only after this many batches have followed it, or four for each worker if that is more."""
CHECK_EVERY = 16
"""Batches between two checks. A check in every step would add to each control block for each rank of the run."""
_BYTES_FOR_A_BATCH = 1024
_MOST_BETWEEN_STATES = 128
_BATCHES_AFTER_FAILURE = 256
_EARLY_CHECKS = (1, 2, 4, 8)
_CHECK = " (check)"
_END = object()


class Match(Enum):
    """How batches that were read again compare with those that were trained on."""

    ALL = auto()
    LABELS = auto()
    """Only their integers and text are equal, as after random augmentation."""
    NONE = auto()


class _Place(NamedTuple):
    """A point from which a loader can continue."""

    position: int
    epoch: int
    state: Any = None
    """The loader's ``state_dict``; None stands for a loader that has read nothing."""
    digest: int = 0
    """Sum of the fingerprints of all earlier batches."""
    first: int | None = None
    """At the start of an epoch, the fingerprint of its first batch."""


_BEGINNING = _Place(0, 0)


class _Check(NamedTuple):
    """The sum of the fingerprints of all batches before ``position``."""

    position: int
    digest: int


class _SharedPositions(NamedTuple):
    """The positions of the places in the state that a reader shares."""

    reference: int
    epoch_start: int


class CheckedReader:
    """An iterator over (batch, epoch) that can seek.

    Args:
        loader: an iterable that gives the same batches in every process.
        name: name of the loader's data position.
        emit: writes an event.
        saver: provides ``state_dict`` and ``load_state_dict`` for ``loader``, or None if the loader has no state.
        epochs: number of passes over ``loader``, or None for no end.
        note_every: batches between two calls of ``state_dict``. Values below ``check_every`` are raised to it.
        state_every: batches between two references that are shared with the other groups. None: each one is shared, and
            ``note_every`` follows their size.
        check_every: batches between two checks.
        identify: returns the part of a batch that is fingerprinted; None: all of it.
        iterate: begins one pass at the given position, in place of ``set_epoch`` and ``iter`` on ``loader``.
        renew: returns a new ``loader`` and ``saver``, in place of those that have been read. None: they are rewound.
    """

    def __init__(
        self,
        loader: Any,
        name: str,
        emit: Callable[..., None],
        *,
        saver: Any,
        epochs: int | None,
        note_every: int,
        state_every: int | None,
        check_every: int = CHECK_EVERY,
        identify: Callable[[Any], object] | None = None,
        iterate: Callable[[int], AbstractContextManager[Iterator[Any]]] | None = None,
        renew: Callable[[], tuple[Any, Any]] | None = None,
    ) -> None:
        self._loader = loader
        self._name = name
        self._emit = emit
        self._saver = saver
        self._epochs = epochs
        self._identify = identify
        self._iterate = iterate
        self._renew = renew
        self._note_every = max(note_every, check_every)
        self._state_every = state_every
        self._check_every = check_every
        self._lag = max(CHECKED_BATCHES, 4 * getattr(loader, "num_workers", 0))
        self._streams = HuggingFaceStreams(loader)
        self._is_used = False
        """Whether a pass over ``_loader`` has begun."""
        self._pristine: Any = None
        """The loader's state before anything was read."""
        self._batches: Iterator[tuple[Any, int]] | None = None
        self.position = 0
        """How many batches precede the next one."""
        self._digest = 0
        """The sum of the fingerprints of those batches."""
        self._keep_from = 0
        """A seek records no checks and, within an epoch, no loader states before this position."""
        self._no_states_before = 0
        self._reference = self._epoch_start = _BEGINNING
        self._first: int | None = None
        """Fingerprint of the very first batch."""
        self._places: list[_Place] = []
        """Places recorded after the reference, in order."""
        self._checks: dict[int, int] = {}
        """The sums of the fingerprints, by position."""
        self._labels: int | None = None
        self._labels_vary = False
        """Whether integers and text have differed between two batches, so that they can identify samples."""
        self._shared: _SharedPositions | None = None
        """Positions of the reference and of the epoch's start in ``_states``."""
        self._states: dict[str, ReaderState] = {}
        self._match = Match.ALL
        """The result of the last comparison since the loader was opened."""
        self.has_ended = False
        """Whether a pass has reached the end of the data since the loader was opened."""

    @staticmethod
    def check_name(name: str) -> str:
        """Return the name under which the reader ``name`` shares its check."""
        return name + _CHECK

    def __iter__(self) -> Iterator[tuple[Any, int]]:
        return self

    def __next__(self) -> tuple[Any, int]:
        assert self._batches is not None, "call seek() first"
        return next(self._batches)

    def close(self) -> None:
        """End the running pass. Workers that the loader keeps between passes are left to its owner."""
        close_reader(self._batches)
        self._batches = None

    def forget(self) -> None:
        """End the running pass, and forget all that was read or loaded, because the next pass gives other batches."""
        self.close()
        self._reference = self._epoch_start = _BEGINNING
        self._first = None
        self._places = []
        self._checks = {}

    def row_failed(self, position: int) -> None:
        """Note no state for a while. A loader may restore one by reading its buffered rows again, and so fail again."""
        self._no_states_before = position + _BATCHES_AFTER_FAILURE

    # --- saving ---

    def state_dict(self, position: int) -> dict[str, Any]:
        """Return what is needed to seek to ``position``, which must be committed or about to be."""
        check = self._settle(position)
        reference = self._reference
        start = self._epoch_start
        saved = {"position": reference.position, "epoch": reference.epoch, "state": reference.state}
        if check is None and reference is _BEGINNING:
            # torch.distributed.checkpoint uses this as its template, and refuses keys that an older checkpoint lacks.
            return saved
        return saved | {
            "format": FORMAT,
            "digest": reference.digest,
            "epoch_start": list(start._replace(state=None) if start is reference else start),
            "first": self._first,
            "check": check and list(check),
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Load the result of ``state_dict``, unless a later state is already known.

        Raises:
            FormatError: a later release wrote ``saved``.
        """
        check_format(f"the saved state of the data {self._name!r}", saved.get("format"), FORMAT)
        reference = _Place(saved["position"], saved["epoch"], saved["state"], saved.get("digest", 0))
        if reference.position < self._reference.position:
            return
        start = _Place(*saved.get("epoch_start", _BEGINNING))
        if start.position == reference.position:
            reference = start = reference._replace(first=start.first)
        self._reference = reference
        self._epoch_start = start
        self._first = saved.get("first")
        if saved.get("check"):
            self._add_check(*saved["check"])

    def states(self, position: int, newest: bool = False) -> Mapping[str, ReaderState]:
        """See ``Reader``. With ``newest``, the reference is shared even if none is due."""
        check = self._settle(position)
        if check is None:
            return self._states
        reference = self._reference.position
        epoch_start = self._epoch_start.position
        every = 1 if newest or self._state_every is None else self._state_every
        last = self._shared
        is_recent = (
            last is not None and last.epoch_start == epoch_start and 0 <= reference - last.reference < every
        )
        if not is_recent:
            self._shared = _SharedPositions(reference, epoch_start)
            self._share(self._name, reference, self.state_dict(position))
            if self._state_every is None:
                self._note_every = self._interval_for(self._states.get(self._name))
        shared = self._states.get(self._name + _CHECK)
        if shared is None or shared.position != check.position:
            self._share(self._name + _CHECK, *check)
        return self._states

    def _interval_for(self, shared: ReaderState | None) -> int:
        """Return the batches between two states, so that copying and sending them costs each batch little."""
        batches = _MOST_BETWEEN_STATES if shared is None else len(shared.json) // _BYTES_FOR_A_BATCH
        return max(1, min(batches, _MOST_BETWEEN_STATES) // self._check_every) * self._check_every

    def _share(self, name: str, position: int, value: object) -> None:
        if (text := to_json(value)) is not None:
            self._states[name] = ReaderState(position, text)

    def adopt(self, states: Mapping[str, Sequence[Any]]) -> None:
        """Load the results of ``states`` that the other groups have kept for this reader.

        Args:
            states: ``Manager.reader_states``.

        Raises:
            FormatError: a later release wrote ``states``.
        """
        try:
            if self._name in states:
                _, text = states[self._name]
                self.load_state_dict(from_json(text))
        except StateError as error:
            logger.warning("%s; %r is read from its beginning", error, self._name)
        try:
            if self._name + _CHECK in states:
                position, text = states[self._name + _CHECK]
                digest = from_json(text)
                if not isinstance(digest, int):
                    raise StateError("the stored fingerprint is not a number")
                self._add_check(position, digest)
        except StateError as error:
            logger.warning("%s; %r is not compared with the batches that were trained on", error, self._name)

    def _add_check(self, position: int, digest: int) -> None:
        if self._checks.get(position, digest) != digest:
            # This process has read a different batch at that position.
            self.close()
            self._places = []
        self._checks = {**self._checks, position: digest}

    def _settle(self, position: int) -> _Check | None:
        """Advance the reference as far as ``position`` allows, and return the last check that is not after it."""
        checks = dict(self._checks)  # A script may save while another thread seeks.
        last = max([at for at in checks if at <= position], default=None)
        if last is None:
            return None
        for place in tuple(self._places):
            lag = self._lag if place.first is None else 1
            is_checked = self._reference.position < place.position <= last - lag
            is_very_first = place.position == self._reference.position == 0 and self._reference.first is None
            if is_checked or is_very_first:
                self._reference = place
                if place.first is not None:
                    self._epoch_start = place
                if place.position == 0:
                    self._first = place.first
        self._places = [place for place in self._places if place.position > self._reference.position]
        for at in checks:
            if at < last:
                self._checks.pop(at, None)
        return _Check(last, checks[last])

    # --- seeking ---

    def seek(self, position: int) -> None:
        """Make the batch after ``position`` the next one. ``self.position`` stays below it if the data is too short."""
        if self.compared_seek(position) is Match.NONE and self.position == position:
            self._report_loss(self._epoch_start.position, position)

    def compared_seek(self, position: int) -> Match:
        """Like ``seek``, but return the result of the comparison instead of reporting it."""
        nearest, check = self._aim_at(position)
        self._match = Match.ALL
        if self._batches is None or not nearest.position <= self.position <= position:
            self._open(nearest)
        elif self._saver is not None and check is not None:
            if self._read_to(position, check, MASK):
                return Match.ALL
            self._open(nearest)
        if self._saver is not None and check is not None:
            if self._search(position, check, MASK):
                return Match.ALL
            self._open(nearest)
            if self._labels_vary:
                if self._search(position, check, LABEL_BITS):
                    return self._match
                self._open(nearest)
        self._read_to(position, check, None)
        return Match.NONE if check is not None and self.position < check.position else self._match

    def plan_seek(self, position: int) -> Callable[[], bool]:
        """Begin a pass unless one is running, and return a function that reads it up to ``position`` on any thread.

        The function returns False if the batches are not those that were trained on. The reader is then of no use.
        """
        nearest, check = self._aim_at(position)
        if self._batches is None or self.position > position:
            self._open(nearest)
        return lambda: self._read_to(position, check, MASK)

    def _aim_at(self, position: int) -> tuple[_Place, _Check | None]:
        """Return the place from which to read to ``position``, and the check that the batches since must give."""
        if position < self._reference.position:
            self._reference = self._epoch_start = _BEGINNING
            self._places = []
            self._checks = {}
        check = self._settle(position)
        if check is not None and check.position <= self._reference.position:
            check = None
        self._keep_from = position - self._lag - self._check_every - self._note_every
        # Without a saved state, the only way to restore the loader is to read through all earlier epochs.
        nearest = self._reference if self._saver is not None else _BEGINNING
        return nearest, check

    def _search(self, position: int, check: _Check, bits: int) -> bool:
        """Try to reproduce ``check`` from here, then from the start of the epoch, then from the start of the data."""
        start = self._epoch_start
        earlier: list[_Place] = []
        if start is not self._reference and start.state is not None:
            earlier.append(start)
        if start.position:
            earlier.append(start._replace(state=None))
        if self._read_to(position, check, bits):
            return True
        for place in (*earlier, _BEGINNING):
            self._open(place)
            if self._read_to(position, check, bits):
                logger.warning(
                    "%r does not repeat its batches after load_state_dict (a shuffle buffer is usually not part of a "
                    "loader's state), so it was read again from batch %d",
                    self._name,
                    place.position,
                )
                return True
        return False

    def _read_to(self, position: int, check: _Check | None, bits: int | None) -> bool:
        """Read and drop batches up to ``position``, and return whether they are the samples that were trained on.

        Stop at the first difference in ``bits`` of the fingerprints. If ``bits`` is None, continue despite differences.
        """
        if position > self.position:
            logger.info(
                "skipping %d batches, from position %d to %d",
                position - self.position,
                self.position,
                position,
            )
        reference = self._reference
        firsts = {0: self._first, self._epoch_start.position: self._epoch_start.first}
        same = True
        while True:
            if self.position == reference.position:
                self._digest = reference.digest
            if check is not None and self.position == check.position:
                if difference := self._digest ^ check.digest:
                    if difference & (bits or 0):
                        return False
                    same = self._labels_vary and not difference & LABEL_BITS
                    self._digest = check.digest
                    self._places = []
                    self._match = Match.LABELS if same else Match.NONE
                    if same:
                        logger.info(
                            "%r repeats its labels but not its other values: assuming augmentation",
                            self._name,
                        )
                self._checks[check.position] = check.digest
            if self.position == position:
                return same
            first = firsts.get(self.position)
            before = self._digest
            if next(self, None) is None:
                return False
            if first is not None and (first ^ (self._digest - before)) & (bits or 0):
                return False

    def _report_loss(self, start: int, end: int) -> None:
        text = (
            f"the data {self._name!r} cannot be reproduced: batches {start} to {end} differ from those that were trained "
            "on, so samples may be lost or repeated. Seed its shuffling; if only random augmentation differs, seed that "
            "by the sample, or give CommittedStream an identify= function that returns the ids of a batch"
        )
        logger.warning("%s", text)
        self._emit("samples_lost", data=self._name, start=start, end=end, text=text)

    # --- reading ---

    def _open(self, place: _Place) -> None:
        """Begin a pass at ``place``, or at the beginning if its state is refused."""
        try:
            self._open_at(place)
        except StateError as error:
            if place.state is None:
                raise
            logger.warning("%s; %r is read from its beginning", error, self._name)
            self._open_at(_BEGINNING)

    def _open_at(self, place: _Place) -> None:
        self.close()
        self._places = []
        self._checks = {}
        if self._is_used and self._renew is not None:
            self._loader, self._saver = self._renew()
            self._streams = HuggingFaceStreams(self._loader)
        self._is_used = True
        self._match = Match.ALL
        self.has_ended = False
        if self._saver is not None and self._renew is not None:
            # The loader is at the start of its epoch, and may be the script's own: it gets no needless call.
            self._streams.make_exact()
            if place.state is not None and place.position:
                self._saver.load_state_dict(copy.deepcopy(place.state))
                self._streams.state_loaded()
        elif self._saver is not None:
            script_has_workers = self._pristine is None and keeps_workers(self._loader)
            if self._pristine is None:
                self._streams.make_exact()
                self._pristine = self._loader_state()
            else:
                self._streams.rewind()
            if not script_has_workers:
                stop_workers(self._loader)  # A loader that is given a state only drops them.
            self._saver.load_state_dict(copy.deepcopy(self._pristine if place.state is None else place.state))
            if place.state is not None:
                self._streams.state_loaded()
        self.position = place.position
        self._digest = place.digest
        self._batches = self._read(place.epoch, mid_epoch=place.state is not None and place.first is None)
        next(self._batches, None)

    def _loader_state(self) -> Any:
        return None if self._saver is None else copy.deepcopy(self._saver.state_dict())

    def _read(self, first_epoch: int, mid_epoch: bool) -> Iterator[tuple[Any, int]]:
        """Yield the batches. An item without meaning comes first, once the pass has begun and the workers are started."""
        epochs = itertools.count(first_epoch) if self._epochs is None else range(first_epoch, self._epochs)
        for epoch in epochs:
            if self._iterate is None and hasattr(self._loader, "set_epoch"):
                self._loader.set_epoch(epoch)
            began = self.position
            with self._iterate(began) if self._iterate else one_pass(self._loader) as iterator:
                if epoch == first_epoch:
                    yield None, epoch
                yield from self._read_pass(iterator, epoch, mid_epoch)
            if self.position == began and epoch > first_epoch:
                raise ValueError(f"the data has no batches in epoch {epoch}: it cannot be iterated again")
            self._streams.epoch_ended()
            mid_epoch = False

    def _read_pass(self, iterator: Iterator[Any], epoch: int, mid_epoch: bool) -> Iterator[tuple[Any, int]]:
        """Yield the batches of one epoch, and record their fingerprints, the places and the checks."""
        began = self.position
        while True:
            position = self.position
            starts_epoch = position == began and not mid_epoch
            is_kept = position >= max(self._keep_from, self._no_states_before)
            due = position > began and position % self._note_every == 0 and is_kept
            state = self._loader_state() if due or (starts_epoch and self._renew is None) else None
            batch = next(iterator, _END)
            # A state from the end of an epoch is dropped, because loaders differ in what loading it means.
            if batch is _END:
                self.has_ended = True
                return
            self._streams.batch_read()
            contents = contents_of(self._identify(batch) if self._identify else batch)
            digest = contents.digest(position, epoch)
            self._labels_vary |= self._labels not in (None, contents.labels)
            self._labels = contents.labels
            if starts_epoch or state is not None:
                first = digest if starts_epoch else None
                self._places.append(_Place(position, epoch, state, self._digest, first))
            self.position = position + 1
            self._digest = (self._digest + digest) & MASK
            check_is_due = self.position % self._check_every == 0 or self.position - began in _EARLY_CHECKS
            if check_is_due and self.position >= self._keep_from:
                self._checks[self.position] = self._digest
            yield batch, epoch
