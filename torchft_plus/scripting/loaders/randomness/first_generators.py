"""Gives all processes the generators with which the job's rank 0 begins to read a stream that is dealt out.

In the stock job only that rank reads, so the ranks need no common seed. Here each process reads. As with the run's seed,
each group adds its proposal to the state from which it starts. If the proposals differ, all take the first group's.
"""

from __future__ import annotations

from torchft_plus.core.data.randomness.seeding import seed_of
from torchft_plus.core.data.streams.reader_state import from_json, to_json
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.record_encoding import loader_fields
from torchft_plus.scripting.loaders.randomness.stream_generators import States, get_states, packed, unpacked


class FirstGenerators:
    """One loader's proposal. Create it on all ranks, just before the first step of a run that begins here.

    Attributes:
        own: this process's generators at that moment.
        digest: that of the proposal. The digest of the initial state leaves out the record's texts.
    """

    def __init__(self, manager: Manager, name: str) -> None:
        self._record = job_of(manager).record
        self._field = loader_fields(name).first_generators
        self._followed = ""
        self.own = get_states()
        proposal: str = job_of(manager).group.from_leader(lambda: to_json(packed(self.own))) or ""
        self._record.set_text(self._field, proposal)
        self.digest = str(seed_of(proposal))

    def take_news(self) -> States:
        """Return the generators of rank 0 as far as this process knows them, or nothing if they have been taken before."""
        text = self._record.get_text(self._field)
        if not text or text == self._followed:
            return {}
        self._followed = text
        return unpacked(from_json(text))
