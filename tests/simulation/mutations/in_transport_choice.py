"""Bugs planted in the transfer of the state over the communicator."""

from __future__ import annotations

import pytest
import test_transport_choice

from mutations.registry import mutation
from torchft_plus.core.manager.protocol.membership import Membership
from torchft_plus.core.manager.protocol.replica import Replica, Sync
from torchft_plus.core.manager.training.communicator_transport import CommunicatorTransport


def _a_join(m: pytest.MonkeyPatch) -> None:
    test_transport_choice.test_the_setting_forces_the_communicator({})


def _a_donor_dies(m: pytest.MonkeyPatch) -> None:
    test_transport_choice.test_a_fault_within_the_transfer_costs_the_others_one_quorum(1, "death")


@mutation("M32: no reduction before the transfer has ended", schedule=_a_join)
def reductions_run_beside_the_transfer(m: pytest.MonkeyPatch) -> None:
    m.setattr(CommunicatorTransport, "is_pending", lambda self, quorum: False)


@mutation("M32: a receiver takes no step", schedule=_a_join)
def receiver_leaves_the_boundary(m: pytest.MonkeyPatch) -> None:
    m.setattr(Replica, "awaits_transfer", lambda self, may_receive: False)


@mutation("M32: a transfer does not outlast its quorum", schedule=_a_donor_dies)
def receiver_continues_in_a_new_quorum(m: pytest.MonkeyPatch) -> None:
    m.setattr(Replica, "must_start_over", property(lambda self: self.sync is Sync.NEEDS_BASE))


@mutation(
    "M32: the same members do not try the communicator twice",
    schedule=test_transport_choice.test_a_failure_that_no_death_explains_is_followed_by_a_download,
)
def failed_transfer_is_repeated(m: pytest.MonkeyPatch) -> None:
    m.setattr(Membership, "_may_try_communicator", lambda self: True)
