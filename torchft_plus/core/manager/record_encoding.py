"""Encodes and decodes the run record as all releases store it and send it. No other module knows these forms.

Checkpoints, the state for joiners and the messages of a step have no place of their own for the record. So a number is stored
among the data positions, a text among the readers' states, and an offer in the name of a scalar. None of the names here may change.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

type Positions = Mapping[str, int]
"""Those of a Manager, of a checkpoint, or of a step that is yet to be committed."""
type ReaderStates = Mapping[str, Sequence[Any]]
type RunValues = Mapping[str, int]
"""The values of the run's fields, by the name of the field."""

_NOT_DATA = "#"
"""A position whose name begins with this holds a value of the record."""
_HIDDEN = "##"
"""``Manager.positions`` leaves out the names that begin with this, because loops over ``ConstantBatch`` expect only indices."""


def counts_samples(position: str) -> bool:
    """Return whether the position of this name is a place in the data, and not a value of the record."""
    return not position.startswith(_NOT_DATA)


# --- the fields of the run ---

_LOADER_SEED = "loader seed"
_RELEASED_POSITIONS = {
    _LOADER_SEED: f"{_NOT_DATA}rng seed",
    "constant batch seed": f"{_HIDDEN}rng seed",
    "virtual groups": f"{_HIDDEN}data shares",
}
"""The positions that store the oldest fields. Any other field is stored under ``_RUN_PREFIX`` and its name."""
_RELEASED_FIELDS = {position: field for field, position in _RELEASED_POSITIONS.items()}
_RUN_PREFIX = f"{_HIDDEN}run: "


def encode_positions(positions: Positions, values: RunValues) -> dict[str, int]:
    """Return what a checkpoint or a joiner gets as "positions": ``positions``, and an entry for each of ``values``."""
    stored = dict(positions)
    for field, value in values.items():
        stored[_RELEASED_POSITIONS.get(field, _RUN_PREFIX + field)] = value
    return stored


def decode_positions(stored: Positions) -> tuple[dict[str, int], dict[str, int]]:
    """Inverse of ``encode_positions``. It keeps the fields that only a later release declares."""
    positions: dict[str, int] = {}
    values: dict[str, int] = {}
    for name, value in stored.items():
        if name in _RELEASED_FIELDS:
            values[_RELEASED_FIELDS[name]] = value
        elif name.startswith(_RUN_PREFIX):
            values[name.removeprefix(_RUN_PREFIX)] = value
        else:
            positions[name] = value
    return positions, values


def public_positions(positions: Positions, values: RunValues) -> dict[str, int]:
    """Return ``Manager.positions``. It includes the loaders' seed, because scripts save it and pass it to ``restore_commit``."""
    public = {name: at for name, at in positions.items() if not name.startswith(_HIDDEN)}
    if _LOADER_SEED in values:
        public[_RELEASED_POSITIONS[_LOADER_SEED]] = values[_LOADER_SEED]
    return public


# --- the fields of skipped data ---

_SPAN = "skips steps "
"""Followed by the first and the last of them, as in "12-15". Only the field's presence counts."""
_CUT = "drops batches at "
"""Followed by a position. The value is the number of batches that TorchTitan's loaders drop there."""


def has_skips(values: RunValues) -> bool:
    """Return whether the run has skipped data, or will."""
    return any(name.startswith((_SPAN, _CUT)) for name in values)


def skipped_spans(values: RunValues) -> list[range]:
    """Return the steps whose data the run skips."""
    ends = [name.removeprefix(_SPAN).split("-") for name in values if name.startswith(_SPAN)]
    return [range(int(first), int(last) + 1) for first, last in ends]


def with_skipped_spans(values: RunValues, spans: Iterable[range]) -> dict[str, int]:
    """Return ``values`` with ``spans`` as their ``skipped_spans``."""
    others = {name: value for name, value in values.items() if not name.startswith(_SPAN)}
    return others | {f"{_SPAN}{span[0]}-{span[-1]}": 1 for span in spans}


def cut_at(values: RunValues, position: int) -> int:
    """Return how many batches are dropped before the one at ``position``."""
    return values.get(f"{_CUT}{position}", 0)


def with_cuts_from(values: RunValues, start: int, cuts: Mapping[int, int]) -> dict[str, int]:
    """Return ``values`` with ``cuts`` in place of those from position ``start`` on."""
    kept = {
        name: value
        for name, value in values.items()
        if not name.startswith(_CUT) or int(name.removeprefix(_CUT)) < start
    }
    return kept | {f"{_CUT}{position}": batches for position, batches in cuts.items()}


# --- the fields of a script's loader ---
#
# A step commits these together with the loader's position, and ``Manager.positions`` and ``Manager.reader_states`` include them.
# So a loader hands those to a field's ``read``, and adds the field's ``entries`` to its own.


class NumberField(NamedTuple):
    """An integer, which is stored as a position. A version mark is one whose presence alone counts."""

    name: str

    def read(self, positions: Positions) -> int | None:
        """Return the value, or None if the run has none."""
        return positions.get(self.name)

    def entries(self, value: int = 1) -> dict[str, int]:
        """Return the positions that store ``value``. It becomes the run's with the step that commits them."""
        return {self.name: value}


class TupleField(NamedTuple):
    """Integers that are committed together, each as a position."""

    names: tuple[str, ...]

    def read(self, positions: Positions) -> list[int] | None:
        """Return the values, or None unless the run has them all."""
        try:
            return [positions[name] for name in self.names]
        except KeyError:
            return None

    def entries(self, values: Iterable[int]) -> dict[str, int]:
        """See ``NumberField``."""
        return dict(zip(self.names, map(int, values), strict=True))


class EpochField(NamedTuple):
    """An integer for some of the epochs, each stored as a position."""

    prefix: str

    def at(self, epoch: int) -> NumberField:
        """Return the field of one epoch."""
        return NumberField(f"{self.prefix}{epoch}")

    def read(self, positions: Positions) -> dict[int, int]:
        """Return the values by epoch."""
        own = [name for name in positions if name.startswith(self.prefix)]
        return {int(name.removeprefix(self.prefix)): positions[name] for name in own}


class TextField(NamedTuple):
    """A text of one rank, which is stored as a reader's state. Its version takes the place of the reader's position.

    A step sends a state only if its position is new, so each new text needs another version.
    """

    name: str

    def read(self, states: ReaderStates) -> VersionedText:
        """Return the value. If the run has none, the text is empty and the version -1."""
        return VersionedText(*states.get(self.name, (-1, "")))

    def entries(self, version: int, text: str) -> dict[str, VersionedText]:
        """Return the reader states that store ``text``."""
        return {self.name: VersionedText(version, text)}


class VersionedText(NamedTuple):
    """The value of a ``TextField``."""

    version: int
    text: str


class LoaderFields:
    """The fields of the loader called ``name``. See ``loader_fields``."""

    def __init__(self, name: str) -> None:
        own = self._prefix = f"{_NOT_DATA}{name}: "
        self.layout = TupleField(tuple(own + part for part in ("virtual ranks", "accumulate", "batches")))
        """The numbers that decide which samples form a step."""
        entry = ("epoch", "batches", "first read", "sets sampler epoch")
        self.entry = TupleField(tuple(f"{own}entry, {part}" for part in entry))
        """Where the run has entered its data, if it began from a stock job's checkpoint."""
        self.epochs_ended = NumberField(f"{own}epochs ended")
        """Any virtual rank can end an epoch. The others would overwrite that in the data's own position."""
        self.epoch_lengths = EpochField(f"{own}batches of epoch ")
        """The batches of a stream's epoch, if their number differs from that of the epoch before."""
        self.first_generators = TextField(f"{name}: generators of rank 0")
        """The generators with which the job's rank 0 begins to read a stream that is dealt out."""
        self.began_without_layout = NumberField(f"{own}began without a layout")
        """Marks a run whose first positions had no layout, once it has committed one too."""
        self.reads_scripts_objects = NumberField(f"{own}reads the script's objects")
        """Marks a run that has read the script's own objects from its start. Any other keeps its order of the samples."""
        self.began_before_hooks = NumberField(f"{own}began before the hooks")
        """Marks a run whose first pass began before the script's hooks. A run without the mark keeps its order."""
        self.keeps_accumulations_whole = NumberField(f"{own}keeps accumulations whole")
        """Marks a run whose groups have stopped sharing the batches of one virtual rank."""

    def claim(self, group: int, groups: int) -> NumberField:
        """Return the field in which a group of an elastic run claims its data."""
        return NumberField(f"{self._prefix}claim of group {group} of {groups}")


loader_fields = functools.cache(LoaderFields)
"""Returns the fields of a loader. Every step reads some, so their names are built once."""


class StreamFields:
    """The fields of one virtual rank's stream, whose reader is called ``name``."""

    def __init__(self, name: str) -> None:
        self.generators = TextField(f"{name} (generators)")
        """The generators with which the rank has begun its latest epoch."""
        self.changes = TextField(f"{name} (changes)")
        """What the script has done to its loader. The version is the position of the last change."""


# --- the values for joiners ---

EPOCHS_SOURCE = "torchft_plus_epochs"
"""The name under which they are part of the registered state."""
_COMPANIONS = "companions"


def encode_for_joiners(epochs: Mapping[str, int], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the loaders' ``epochs``, with the JSON ``values`` that bind only this launch as one more entry."""
    return {**epochs, _COMPANIONS: values}


def decode_for_joiners(sent: Mapping[str, Any]) -> tuple[dict[str, int], Mapping[str, Any]]:
    """Inverse of ``encode_for_joiners``."""
    epochs = {name: epoch for name, epoch in sent.items() if name != _COMPANIONS}
    return epochs, sent.get(_COMPANIONS, {})


# --- the offers of a step ---

NOTE_PREFIX = "torchft_plus "
"""The name prefix of the scalars that the Manager adds for its own checks."""
_OFFER = "offer "


class StepOffer(NamedTuple):
    """A JSON value on which the groups are to agree. A step carries only named numbers, so it travels as a name."""

    key: str
    priority: int
    value: Any

    def as_note(self) -> str:
        """Return the name of the note that carries this offer."""
        return _OFFER + json.dumps(self)


def offers_in(notes: Iterable[str]) -> list[StepOffer]:
    """Return the offers among the names of a step's notes, in the same order on all ranks."""
    return [
        StepOffer(*json.loads(name.removeprefix(_OFFER))) for name in sorted(notes) if name.startswith(_OFFER)
    ]


def offered_in(sums: Mapping[str, float], key: str) -> list[Any]:
    """Return the values that are offered for ``key``, from the scalars of a step that have not been received yet."""
    prefix = NOTE_PREFIX + _OFFER
    start = f"{prefix}[{json.dumps(key)},"
    return [json.loads(name.removeprefix(prefix))[2] for name in sorted(sums) if name.startswith(start)]


def is_offer(scalar: str) -> bool:
    """Return whether the scalar of this name carries an offer."""
    return scalar.startswith(NOTE_PREFIX + _OFFER)
