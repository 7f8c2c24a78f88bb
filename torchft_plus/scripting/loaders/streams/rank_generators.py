"""Gives the stream of one virtual rank the global generators that it would see in the stock job."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import NamedTuple

from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.core.data.streams.reader_state import from_json, to_json
from torchft_plus.core.manager.record_encoding import ReaderStates, TextField
from torchft_plus.core.manager.training.readers import ReaderState, as_reader_states
from torchft_plus.scripting.loaders.copies.rank_loaders import EPOCH
from torchft_plus.scripting.loaders.randomness.stream_generators import (
    States,
    after_worker_seed,
    get_states,
    just_seeded,
    packed,
    set_states,
    unpacked,
)
from torchft_plus.scripting.loaders.streams.stream_state import Stream


class _Beginning(NamedTuple):
    epoch: int
    generators: States


class RankGenerators:
    """A seeded stream gets a seed for each read. Any other gets the generators with which its rank began the epoch.

    Args:
        stream: what the ranks have in common.
        virtual_rank: the virtual rank.
        field: where the groups share those generators.
    """

    def __init__(self, stream: Stream, virtual_rank: int, field: TextField) -> None:
        self._stream = stream
        self._virtual_rank = virtual_rank
        self._field = field
        self._is_home = virtual_rank == stream.loaders.home
        self._began: _Beginning | None = None
        """The last epoch that was begun without a seed."""
        self._left: States = {}
        """The generators after the last read. Those of the home rank stay with the script instead."""

    def begin_epoch(self, epoch: int, follows_on: bool) -> None:
        """Set the generators for ``epoch``, unless the stream is seeded. ``follows_on``: the one before has just ended."""
        if self._stream.seed() is None:
            self._began = _Beginning(epoch, self._generators_at(epoch, follows_on))
            set_states(self._began.generators)

    def began_differently(self) -> bool:
        """Return whether another process has begun the open epoch with other generators."""
        if self._began is None:
            return False
        own = self._began.generators
        return own | self.shared(self._began.epoch) != own

    def to_share(self, epoch: int, shared: ReaderStates) -> dict[str, ReaderState]:
        """Return the generators with which the open ``epoch`` began, unless ``shared`` has all that the stream draws from."""
        draws = self._stream.draws
        if self._began is None or not draws.all:
            return {}
        # Both sets only grow, so the version rises whenever the stream is seen to draw from a further generator.
        version = epoch * EPOCH + len(draws.all) + len(draws.in_reads)
        if self._field.read(shared).version >= version:
            return {}
        text = to_json(
            {"states": packed(draws.of(self._began.generators)), "in_reads": sorted(draws.in_reads)}
        )
        return as_reader_states(self._field.entries(version, text or ""))

    @contextmanager
    def reading(self, epoch: int, repeats: bool) -> Generator[None]:
        """The block in which the training thread reads. ``repeats``: the stock job would not read these batches now."""
        with self._stream.borrowed.reading(self._stream.draws), self._with_generators(epoch, repeats):
            yield

    @contextmanager
    def _with_generators(self, epoch: int, repeats: bool) -> Generator[None]:
        stream = self._stream
        loaders = self._stream.loaders
        stream.epoch_begins(epoch)
        with loaders.using(self._virtual_rank):
            if (changed := loaders.changes.assign_positions(epoch * EPOCH)) and not repeats:
                self._changed_within_epoch(changed)
            # The stock job makes this very read, so it advances the script's own generators.
            if self._is_home and not repeats and stream.seed() is None:
                yield
                stream.left = get_states() if stream.draws.all else {}
                return
            with generators_kept():
                set_states(self._left)
                yield
                left = stream.draws.of(get_states())
        if not self._is_home:
            self._left = left
        elif stream.seed() is None:
            set_states(left)
            stream.left = left

    def _changed_within_epoch(self, changed: dict[str, bool]) -> None:
        loaders = self._stream.loaders
        # A stream with a thread of its own reads ahead in the stock job too.
        if loaders.is_ahead_of_stock and not loaders.changes.has_threads:
            for name, has_effect in changed.items():
                loaders.reservations.read_ahead(name, is_known=has_effect)

    def _generators_at(self, epoch: int, follows_on: bool) -> States:
        """Return the generators with which this rank begins ``epoch``. ``follows_on``: it has just ended the one before."""
        stream = self._stream
        now = get_states()
        if shared := self.shared(epoch):
            return now | shared
        if self._began is not None and self._began.epoch == epoch:
            return self._began.generators
        before, after = stream.of_script(epoch) or ({}, now)
        # A restarted process has not seen the script's code between the epochs, but a new seed shows.
        seeded = {
            name: state for name, state in just_seeded(after).items() if state != stream.at_set_up[name]
        }
        if not follows_on:
            last = self.shared(epoch - 1)
            return after | ({} if stream.draws.in_reads else after_worker_seed(last)) | seeded
        if not before:
            return now | seeded
        for name in stream.draws.all & before.keys():
            if now[name] in (before[name], after[name]):
                now[name] = after[name]  # The script has done the same on this rank.
            elif before[name] != after[name] and name in stream.draws.in_reads:
                stream.loaders.reservations.generators_are_unknown(self._virtual_rank)
        return now

    def shared(self, epoch: int) -> States:
        """Return the generators with which the rank has really begun ``epoch``, if it has shared them."""
        version, text = self._field.read(self._stream.manager.reader_states)
        if not text or version // EPOCH != epoch:
            return {}
        shared = from_json(text)
        draws = self._stream.draws
        draws.all.update(shared["states"])
        draws.in_reads.update(shared["in_reads"])
        return unpacked(shared["states"])

    def drawn_in_reads(self) -> States:
        """Return the generators that belong to a state of the loader, because its next batches depend on them."""
        stream = self._stream
        return stream.draws.of(get_states()) if stream.draws.in_reads and stream.seed() is None else {}

    def seed(self, *key: object) -> None:
        """Seed the global generators for ``key``, if the stream is seeded."""
        if (seed := self._stream.seed()) is not None:
            seed_all(seed_of(seed, *key))
