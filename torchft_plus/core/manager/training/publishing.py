"""Decides when a rank's weights are a committed state that may be published."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch

from lighthouse.common.addresses import parse_address
from lighthouse.common.messages import Head
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.weights.publisher import Learner, Publisher
from torchft_plus.core.weights.tensors import Tensors


class Publishing:
    """The publishers of one rank.

    Args:
        runtime: The Manager's runtime.
        is_applied: Returns whether the state has received the whole update of the last committed step.
    """

    def __init__(self, runtime: Runtime, is_applied: Callable[[], bool]) -> None:
        self._runtime = runtime
        self._is_applied = is_applied
        self._publishers: dict[str, Publisher] = {}
        self._caught_up_step: int | None = None
        """The step of the state that this group last received from others, or of the skipped steps after it."""
        self._begun_at: Head | None = None
        """The head at which the last step began. None while ``step_begins`` publishes, when the buffers are the head's."""
        self._first_quorum_id = 0
        """The quorum in which this process began its first step; the same on all ranks. 0 until then."""

    def add(self, name: str, source: Tensors, every: int | None, dtype: torch.dtype | None) -> Publisher:
        """See ``Manager.publish``."""
        if any(publisher.name == name and not publisher.closed for publisher in self._publishers.values()):
            raise ValueError(f"weights named {name!r} are already published: choose another name")
        settings = self._runtime.settings
        learner = Learner(
            settings.lighthouse_address,
            settings.job_id,
            settings.replica_id,
            settings.group_rank,
            settings.group_world_size,
            parse_address(self._runtime.server.addresses[-1])[0],
            settings.security,
        )
        self._publishers[name] = Publisher(
            name,
            source,
            every,
            dtype,
            learner,
            self._committed,
            self._before_step,
            lambda: self._first_quorum_id,
        )
        return self._publishers[name]

    def refuse_windows(self, windowed: bool) -> None:
        """Raise ManagerError if weights are published while steps are windows."""
        if windowed and self._publishers:
            self.close()
            raise ManagerError(
                "publish() does not work with DiLoCo or LocalSGD, because each group's model has its own values "
                "between two syncs: synchronise in every step, or read checkpoints instead"
            )

    def caught_up(self) -> None:
        """Record that this group has just received its state from others."""
        self._caught_up_step = self._runtime.loop.core.head.step

    def step_begins(self, skipped: bool) -> None:
        """Publish what is due. ``skipped`` means that the last step had no update."""
        core = self._runtime.loop.core
        if not self._first_quorum_id and core.quorum is not None:
            self._first_quorum_id = core.quorum.quorum_id
        if skipped and self._caught_up_step == core.head.step - 1:
            # The state is still the received one, so this group's first own update is yet to come.
            self.caught_up()
        self._begun_at = None
        for publisher in self._publishers.values():
            publisher.step_begins(recovered=self._caught_up_step is not None)
        self._begun_at = core.head

    def close(self) -> None:
        """Close all publishers."""
        for publisher in self._publishers.values():
            publisher.close()

    def _before_step(self) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
        """Return the buffers with the copies kept for the running step's rollback, or nothing once it is committed."""
        if self._begun_at != self._runtime.loop.core.head:
            return ()
        return self._runtime.state.kept_at_boundary()

    def _committed(self) -> Head | None:
        """Return the head if the state is known to be the head's (rules M15 and M17)."""
        core = self._runtime.loop.core
        if core.quorum is None or core.catching_up or core.unverified or not self._is_applied():
            return None
        # The first update after an exact recovery is checked only in the next step, unless nobody else could check it.
        on_trial = core.check_comes and self._caught_up_step == core.head.step - 1
        if on_trial and core.quorum.replica_world_size > 1:
            return None
        return core.head
