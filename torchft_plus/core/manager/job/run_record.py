"""The run record: the small values that a joiner or a resumed job needs, such as seeds, layouts, terms and version marks.

To add one, declare a field under "the fields", as in ``WARM_UP_STEPS = run_field("warm-up steps")``, and use it through
``job_of(manager).record``. It then reaches every joiner and every checkpoint, in all front ends.

Releases have stored these values among the data positions and the readers' states, under names that must never change.
Only this module knows those names, and how a value is encoded there.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

from torchft_plus.core.manager.core.control_blocks import NOT_DATA, NOTE_PREFIX, OFFER
from torchft_plus.core.manager.training.readers import Readers, ReaderState
from torchft_plus.core.manager.training.step_data import StepData
from torchft_plus.core.state.model.registry import StateRegistry

Positions: TypeAlias = Mapping[str, int]
"""Those of a Manager, of a checkpoint, or of a step that is yet to be committed."""
ReaderStates: TypeAlias = Mapping[str, Sequence[Any]]

_HIDDEN = 2 * NOT_DATA
"""``Manager.positions`` leaves out the names that begin with this, because loops over ``ConstantBatch`` expect only indices."""
_OF_RUN = f"{_HIDDEN}run: "
_EPOCHS_SOURCE = "torchft_plus_epochs"
_COMPANIONS = "companions"

# --- the kinds of fields ---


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

    def entries(self, version: int, text: str) -> dict[str, ReaderState]:
        """Return the reader states that store ``text``."""
        return {self.name: ReaderState(version, text)}


class VersionedText(NamedTuple):
    """The value of a ``TextField``."""

    version: int
    text: str


def run_field(name: str) -> NumberField:
    """Return a new field of the whole run. Scripts do not see it, and it outlasts a restart of the data."""
    return NumberField(_OF_RUN + name)


# --- the fields ---

LOADER_SEED = NumberField(f"{NOT_DATA}rng seed")
"""The script's seed, for every ``StepLoader``. A run that began in release 0.3.0 or earlier has none."""
SHARDS_SEED = NumberField(f"{_HIDDEN}rng seed")
"""The same for a ``ConstantBatch``."""
VIRTUAL_GROUPS = NumberField(f"{_HIDDEN}data shares")
"""The number of TorchTitan's virtual groups. A joiner cannot derive it, because it may come from a checkpoint."""


class LoaderFields:
    """The fields of the loader called ``name``. See ``loader_fields``."""

    def __init__(self, name: str) -> None:
        own = self._prefix = f"{NOT_DATA}{name}: "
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
        """Marks a run that began in 0.2.0, once it has committed a layout too."""
        self.reads_scripts_objects = NumberField(f"{own}reads the script's objects")
        """Marks a run that began after 0.4.0. An older one keeps that release's order of the samples."""
        self.began_before_hooks = NumberField(f"{own}began before the hooks")
        """Marks a run whose first pass began before the script's hooks. One from 0.5.0 or earlier keeps its order."""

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


def shown(positions: Positions) -> dict[str, int]:
    """Return those of ``positions`` that ``Manager.positions`` shows."""
    return {name: at for name, at in positions.items() if not name.startswith(_HIDDEN)}


def of_whole_run(positions: Positions) -> dict[str, int]:
    """Return those of ``positions`` that hold wherever the data is: the seeds, and each ``run_field``."""
    seeds = (LOADER_SEED.name, SHARDS_SEED.name)
    return {name: value for name, value in positions.items() if name in seeds or name.startswith(_OF_RUN)}


# --- the record of a rank ---


class _Companion(NamedTuple):
    get: Callable[[], object]
    set: Callable[[Any], object]


class RankRecord:
    """One rank's copy of the run record, as of the last committed step."""

    def __init__(self, data: StepData, readers: Readers, state: StateRegistry) -> None:
        self._data = data
        self._readers = readers
        self._state = state
        self.epochs: dict[str, int] = {}
        """By loader, the last epoch whose opening code the state includes, and the epoch whose batch loop is running."""
        self._companions: dict[str, _Companion] = {}

    def get(self, number: NumberField) -> int | None:
        """Return the run's value, or None if it has none. A joiner knows it once its first step has begun."""
        return self._data.positions.get(number.name)

    def set(self, number: NumberField, value: int) -> None:
        """Add ``value`` to the state from which this group starts. Call on all ranks, before the first step.

        If the groups of a new run set different values, their initial states differ, and all take that of the first.
        """
        self._data.positions[number.name] = value

    def get_text(self, text: TextField) -> str:
        """Like ``get``. The result is empty if the run has no value."""
        return text.read(self._readers.states).text

    def set_text(self, text: TextField, value: str) -> None:
        """Like ``set``, but the digest of the initial state leaves texts out."""
        self._readers.states.update(text.entries(0, value))

    def send_to_joiners(self, name: str, get: Callable[[], object], set: Callable[[Any], object]) -> None:
        """Send a JSON value that binds only this launch, such as the job's terms. A checkpoint need not have it."""
        self._companions[name] = _Companion(get, set)

    def register(self) -> None:
        """Add ``epochs`` and the values of ``send_to_joiners`` to the registered state, unless they are there."""
        if _EPOCHS_SOURCE not in self._state.sources:
            # The state must not refer back to itself through this object, or its tensors would outlive the Manager.
            parts = self.epochs, self._companions
            get, set = functools.partial(_get_sent, *parts), functools.partial(_set_sent, *parts)
            self._state.register_values(_EPOCHS_SOURCE, get, set, shared=False)


def _get_sent(epochs: dict[str, int], companions: dict[str, _Companion]) -> dict[str, Any]:
    return {**epochs, _COMPANIONS: {name: companion.get() for name, companion in companions.items()}}


def _set_sent(epochs: dict[str, int], companions: dict[str, _Companion], values: dict[str, Any]) -> None:
    epochs.update({name: epoch for name, epoch in values.items() if name != _COMPANIONS})
    for name, value in values.get(_COMPANIONS, {}).items():
        if name in companions:
            companions[name].set(value)


# --- in a checkpoint ---


@dataclass(frozen=True, slots=True)
class SavedProgress:
    """What a checkpoint holds of one rank beside its step and its registered state."""

    positions: Positions = field(default_factory=dict[str, int])
    reader_states: ReaderStates = field(default_factory=dict[str, Sequence[Any]])
    attributes: str | None = None
    """The changed attributes of the modules, if any."""
    norms: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """Has the history of the gradient norms under a key of its own, if there is one."""
    epochs: Mapping[str, int] = field(default_factory=dict[str, int])
    """See ``RankRecord.epochs``."""

    def as_json(self) -> dict[str, Any]:
        """Return the entries of ``Manager.progress``."""
        attributes = {"attributes": self.attributes} if self.attributes else {}
        data = {"positions": self.positions, "reader_states": self.reader_states}
        return {**data, **attributes, **self.norms, "epochs": self.epochs}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> SavedProgress:
        """Inverse of ``as_json``."""
        return cls(
            positions=stored["positions"],
            reader_states=stored["reader_states"],
            attributes=stored.get("attributes"),
            norms=stored,
            epochs=stored.get("epochs", {}),
        )


# --- in a step ---


class StepOffer(NamedTuple):
    """A JSON value on which the groups are to agree. A step carries only named numbers, so it travels as a name."""

    key: str
    priority: int
    value: Any

    def as_note(self) -> str:
        """Return the name of the note that carries this offer."""
        return OFFER + json.dumps(self)


def offers_in(notes: Iterable[str]) -> list[StepOffer]:
    """Return the offers among the names of a step's notes, in the same order on all ranks."""
    return [
        StepOffer(*json.loads(name.removeprefix(OFFER))) for name in sorted(notes) if name.startswith(OFFER)
    ]


def offered_in(sums: Mapping[str, float], key: str) -> list[Any]:
    """Return the values that are offered for ``key``, from the scalars of a step that have not been received yet."""
    prefix = NOTE_PREFIX + OFFER
    start = f"{prefix}[{json.dumps(key)},"
    return [json.loads(name.removeprefix(prefix))[2] for name in sorted(sums) if name.startswith(start)]
