"""Which optimizer follows which vote, and which gradients count as reduced: the pure parts of training loops."""

from __future__ import annotations

import itertools

import torch
from torch import nn

from torchft_plus.scripting.watch.coverage import Coverage
from torchft_plus.scripting.watch.step_votes import OpenedBy, StepVotes


def test_each_optimizer_follows_a_vote_once() -> None:
    votes = StepVotes()
    assert not votes.follow(1)
    for _ in range(3):
        votes.opens(OpenedBy.FORWARD)
        assert not votes.may_follow(1), "the vote is still to come"
        votes.finished()
        assert votes.follow(1) and votes.follow(2)
        assert not votes.follow(1) and not votes.follow(2)


def test_a_vote_is_over_when_the_script_moves_on() -> None:
    for opened_by in OpenedBy:
        votes = StepVotes()
        votes.finished()
        votes.opens(opened_by)
        assert votes.may_follow(1) == (opened_by is OpenedBy.ZERO_GRAD), opened_by


def test_an_optimizer_that_clears_its_gradients_follows_no_older_vote_but_others_may() -> None:
    votes = StepVotes()
    votes.finished()
    votes.forgo(1)
    votes.wanted = True
    assert not votes.may_follow(1) and votes.may_follow(2)
    votes.opens(OpenedBy.ZERO_GRAD)
    assert not votes.wanted and votes.follow(2)


def parameters(*sizes: int) -> list[nn.Parameter]:
    made = [nn.Parameter(torch.zeros(size)) for size in sizes]
    for one in made:
        one.grad = torch.ones_like(one)
    return made


def test_gradients_of_attached_reductions_are_covered_and_no_others() -> None:
    coverage = Coverage()
    held, loose = parameters(3, 4), parameters(5)
    coverage.attach(held)
    coverage.attach(parameters(2))
    assert coverage.unreduced(held, alone=False) is None
    for alone in (False, True):
        assert coverage.unreduced([*held, *loose], alone) is loose[0]
    loose[0].grad = None
    assert coverage.unreduced([*held, *loose], alone=False) is None


def test_gradients_that_the_script_reduces_manually_are_covered_in_that_step() -> None:
    coverage = Coverage()
    held, loose = parameters(3), parameters(5, 6)
    coverage.attach(held)
    for tensors, covered in (
        ([loose[0].grad, loose[1].grad], True),
        ([loose[0].grad], False),
        ([torch.ones(11)], True),  # a packed copy
        ([torch.ones(())], False),  # a loss to be logged
        ([loose[0].grad, torch.ones(6)], True),
        ([], False),
    ):
        coverage.begin()
        for tensor in tensors:
            assert tensor is not None
            coverage.reduced_by_hand(tensor)
        assert (coverage.unreduced([*held, *loose], alone=False) is None) == covered, tensors


def test_a_script_without_wrappers_must_have_reduced_something() -> None:
    for alone, elements in itertools.product((True, False), (0, 1, 2, 9)):
        coverage = Coverage()
        loose = parameters(5, 6)
        if elements:
            coverage.reduced_by_hand(torch.ones(elements))
        assert (coverage.unreduced(loose, alone) is None) == (alone or elements >= 2)
