"""The seed from which a loader derives those of all its batches."""

from __future__ import annotations

from torchft_plus.core.data.randomness.run_seed import propose_seed, script_seed
from torchft_plus.core.data.randomness.seeding import seed_of
from torchft_plus.core.manager.job.run_record import LOADER_SEED
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager


class LoaderSeed:
    """Combines the loader's own seed with the script's, which a joiner learns only with the run's state.

    Args:
        manager: this rank's Manager.
        given: the seed that the script has passed to the loader or its sampler.
        follows_script: whether the script's ``torch.manual_seed`` counts too.
    """

    def __init__(self, manager: Manager, given: int, follows_script: bool) -> None:
        self._manager = manager
        self._record = job_of(manager).record
        self.given = given
        self.follows_script = follows_script
        self.value = given
        """The seed in force."""
        self._included: int | None = None
        """What ``value`` includes of the script's seed."""
        self._own: int | None = None
        """The seed of this process, if that stands in for the run's."""

    @property
    def is_unshared(self) -> bool:
        """Whether the run has no seed of the script's, because it began as an elastic one or in an early release."""
        return self._record.get(LOADER_SEED) is None

    def propose(self, has_positions: bool) -> None:
        """See ``propose_seed``."""
        propose_seed(self._manager, has_positions, LOADER_SEED)

    def use_own(self) -> None:
        """Follow the seed of this process, unless the run has one."""
        self._own = script_seed()

    def update(self) -> bool:
        """Take the run's seed, as far as this group knows it. Return whether ``value`` has changed."""
        if not self.follows_script:
            return False
        of_run = self._record.get(LOADER_SEED)
        included = self._own if of_run is None else of_run
        if included == self._included:
            return False
        self._included = included
        self.value = self.given if included is None else seed_of(self.given, included)
        return True
