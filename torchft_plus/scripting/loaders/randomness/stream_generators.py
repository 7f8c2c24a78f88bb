"""The global generators that a stream sees.

This process's own stream sees them as the script left them. A stream that is read again, or for another rank, sees them as
its rank did: each rank shares the states from which its epoch began, if the stream draws from them at all.
"""

from __future__ import annotations

import random
from array import array
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from torchft_plus.core.data.randomness.seeding import host_states

type States = dict[str, Any]
"""States by the name of their generator, in a form that ``==`` compares."""


def get_states() -> States:
    """Return the states of the host's three generators."""
    python, keys, rest, of_torch = host_states()
    return {"python": python, "numpy": (keys, rest), "torch": of_torch}


def set_states(states: Mapping[str, Any]) -> None:
    """Set those generators that ``states`` has."""
    if "python" in states:
        random.setstate(states["python"])
    if "numpy" in states:
        keys, (at, has_gauss, gauss) = states["numpy"]
        np.random.set_state(("MT19937", np.frombuffer(keys, np.uint32), at, has_gauss, gauss))
    if "torch" in states:
        torch.set_rng_state(_tensor(states["torch"]))


def packed(states: States) -> States:
    """Return ``states`` in a form that is short as JSON."""
    if "python" not in states:
        return states
    version, words, gauss = states["python"]
    return states | {"python": (version, array("I", words).tobytes(), gauss)}


def unpacked(states: States) -> States:
    """Inverse of ``packed``."""
    if "python" not in states:
        return states
    version, words, gauss = states["python"]
    return states | {"python": (version, tuple(array("I", words)), gauss)}


def after_worker_seed(states: States) -> States:
    """Return ``states`` after the one number that torch's loader draws when a pass begins."""
    if "torch" not in states:
        return states
    generator = torch.Generator().set_state(_tensor(states["torch"]))
    torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)
    return states | {"torch": generator.get_state().numpy().tobytes()}


def just_seeded(states: States) -> States:
    """Return those of ``states`` from which nothing has been drawn since a seed was set."""
    generator = torch.Generator().set_state(_tensor(states["torch"]))
    keys, (at, *_) = states["numpy"]
    first, second = np.frombuffer(keys, np.uint32)[:2].tolist()
    is_new = {
        "python": states["python"][1][0] == 2**31,
        "numpy": at == 624
        and np.random.RandomState(first).get_state(legacy=False)["state"]["key"][1] == second,
        "torch": generator.manual_seed(generator.initial_seed()).get_state().numpy().tobytes()
        == states["torch"],
    }
    return {name: state for name, state in states.items() if is_new[name]}


def _tensor(state: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)


class Draws:
    """Which generators the ranks of a stream have been seen to draw from."""

    def __init__(self) -> None:
        self.in_reads: set[str] = set()
        """Those that were drawn from while a batch was read in this process."""
        self.all: set[str] = set()
        """Also those that were drawn from when a pass began, as for the seeds of workers."""

    def of(self, states: States) -> States:
        """Return those of ``states`` on which the batches depend."""
        return {name: state for name, state in states.items() if name in self.all}

    @contextmanager
    def reading(self) -> Generator[None]:
        """Watch the read of a batch."""
        before = get_states()
        yield
        if (after := get_states()) != before:
            self.in_reads |= {name for name in after if after[name] != before[name]}
            self.all |= self.in_reads

    @contextmanager
    def beginning(self, may_have_workers: bool) -> Generator[None]:
        """Watch the start of a pass."""
        before = get_states()
        yield
        harmless = before if may_have_workers else after_worker_seed(before)
        self.all |= {
            name for name, state in get_states().items() if state not in (before[name], harmless[name])
        }


class Borrowed:
    """The generators of the job's rank 0, which alone reads a dealt stream in the stock job.

    They replace this process's own only while the stream is read. One that the stream draws from stays in place, so that
    the script's later draws advance it as they do on rank 0.

    Args:
        own: this process's generators before its first step.
        first: those of rank 0 at that moment.
    """

    def __init__(self, own: States, first: States) -> None:
        self._own = own
        self._first = {name: state for name, state in first.items() if state != own[name]}

    @contextmanager
    def reading(self, draws: Draws) -> Generator[None]:
        """The block in which the stream is read."""
        if not self._first:
            yield
            return
        # If the script has seeded or used a generator since, it has done so on rank 0 too.
        untouched = [name for name, state in get_states().items() if state == self._own[name]]
        lent = {name: state for name, state in self._first.items() if name in untouched}
        set_states(lent)
        try:
            yield
        finally:
            after = get_states()
            self._first = {name: after[name] for name in lent if name not in draws.all}
            set_states({name: self._own[name] for name in self._first})


class WithGenerators:
    """The state of a loader, together with the generators that its stream draws from."""

    _KEY = "torchft_plus generators"

    def __init__(self, loader: Any, drawn: Callable[[], States]) -> None:
        self._loader = loader
        self._drawn = drawn
        self.loaded: States = {}
        """To be set once the next pass has begun, because that draws too."""

    def state_dict(self) -> Any:
        """Return the loader's own state if the stream draws from no global generator."""
        state = self._loader.state_dict()
        drawn = self._drawn()
        return {self._KEY: packed(drawn), "loader": state} if drawn else state

    def load_state_dict(self, state: Any) -> None:
        """Load the result of ``state_dict``."""
        kind: Any = type(state)
        if kind is dict and self._KEY in state:
            self.loaded = unpacked(state[self._KEY])
            state = state["loader"]
        self._loader.load_state_dict(state)
