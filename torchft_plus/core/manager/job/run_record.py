"""The run record: the small values that a joiner or a resumed job needs, such as seeds and terms.

To add one, declare a ``RunField`` beside the others, and use it through ``RankRecord``. It then reaches every joiner and every
checkpoint, in all front ends. ``core/manager/record_encoding.py`` says how the record is stored and sent.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torchft_plus.core.manager.record_encoding import (
    EPOCHS_SOURCE,
    Positions,
    ReaderStates,
    RunValues,
    TextField,
    decode_for_joiners,
    decode_positions,
    encode_for_joiners,
    encode_positions,
)
from torchft_plus.core.manager.training.readers import Readers, as_reader_states
from torchft_plus.core.state.model.registry import StateRegistry

# --- the fields ---


class RunField(NamedTuple):
    """An integer that is the same on all ranks. It is set before the run's first step, or with a commit."""

    name: str
    """Identifies the field in checkpoints and to joiners, so it must never change."""


LOADER_SEED = RunField("loader seed")
"""The script's seed, for every ``StepLoader``. A run that began without one never gets one."""
CONSTANT_BATCH_SEED = RunField("constant batch seed")
"""The same for a ``ConstantBatch``."""
VIRTUAL_GROUPS = RunField("virtual groups")
"""The number of TorchTitan's virtual groups. A joiner cannot derive it, because it may come from a checkpoint."""


def of_whole_run(values: RunValues) -> dict[str, int]:
    """Return those of ``values`` that still hold if the data is read anew or divided differently."""
    return {name: value for name, value in values.items() if name != VIRTUAL_GROUPS.name}


# --- the record of a rank ---


class _Companion(NamedTuple):
    get: Callable[[], object]
    set: Callable[[Any], object]


class RankRecord:
    """One rank's copy of the run record, as of the last committed step."""

    def __init__(self, readers: Readers, state: StateRegistry) -> None:
        self._readers = readers
        self._state = state
        self.values: dict[str, int] = {}
        """By name, the value of each ``RunField`` that the run has."""
        self.epochs: dict[str, int] = {}
        """By loader, the last epoch whose opening code the state includes, and the epoch whose batch loop is running."""
        self._companions: dict[str, _Companion] = {}

    def get(self, field: RunField) -> int | None:
        """Return the run's value, or None if it has none. A joiner knows it once its first step has begun."""
        return self.values.get(field.name)

    def set(self, field: RunField, value: int) -> None:
        """Add ``value`` to the state from which this group starts. Call on all ranks, before the first step or at a commit.

        If the groups of a new run set different values, their initial states differ, and all take that of the first.
        """
        self.values[field.name] = value

    def get_text(self, text: TextField) -> str:
        """Like ``get``. The result is empty if the run has no value."""
        return text.read(self._readers.states).text

    def set_text(self, text: TextField, value: str) -> None:
        """Like ``set``, but the digest of the initial state leaves texts out."""
        self._readers.states.update(as_reader_states(text.entries(0, value)))

    def send_to_joiners(self, name: str, get: Callable[[], object], set: Callable[[Any], object]) -> None:
        """Send a JSON value that binds only this launch, such as the job's terms. A checkpoint need not have it."""
        self._companions[name] = _Companion(get, set)

    def register(self) -> None:
        """Add ``epochs`` and the values of ``send_to_joiners`` to the registered state, unless they are there."""
        if EPOCHS_SOURCE not in self._state.sources:
            # The state must not refer back to itself through this object, or its tensors would outlive the Manager.
            parts = self.epochs, self._companions
            get = functools.partial(_get_sent, *parts)
            set = functools.partial(_set_sent, *parts)
            self._state.register_values(EPOCHS_SOURCE, get, set, shared=False)


def _get_sent(epochs: dict[str, int], companions: dict[str, _Companion]) -> dict[str, Any]:
    return encode_for_joiners(epochs, {name: companion.get() for name, companion in companions.items()})


def _set_sent(epochs: dict[str, int], companions: dict[str, _Companion], sent: dict[str, Any]) -> None:
    sent_epochs, values = decode_for_joiners(sent)
    epochs.update(sent_epochs)
    for name, value in values.items():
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
    run_values: RunValues = field(default_factory=dict[str, int])
    """See ``RankRecord.values``."""

    def as_json(self) -> dict[str, Any]:
        """Return the entries of ``Manager.progress``."""
        attributes = {"attributes": self.attributes} if self.attributes else {}
        positions = encode_positions(self.positions, self.run_values)
        data = {"positions": positions, "reader_states": self.reader_states}
        return {**data, **attributes, **self.norms, "epochs": self.epochs}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> SavedProgress:
        """Inverse of ``as_json``."""
        positions, run_values = decode_positions(stored["positions"] or {})
        return cls(
            positions=positions,
            reader_states=stored["reader_states"],
            attributes=stored.get("attributes"),
            norms=stored,
            epochs=stored.get("epochs", {}),
            run_values=run_values,
        )
