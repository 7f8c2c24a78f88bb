"""The stages decide the order of a step's observers."""

import random
from types import SimpleNamespace

from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.parts import RankParts


def added(parts):
    rank = RankParts()
    for part in parts:
        rank.add(part)
    return rank


def test_the_order_of_the_stages_does_not_depend_on_when_an_observer_was_added():
    observers = [type(stage.name, (StepObserver,), {"stage": stage})() for stage in Stage]
    assert added(random.Random(0).sample(observers, len(observers))).observers == observers


def test_observers_of_one_stage_keep_their_order_and_other_parts_are_only_found():
    first, second, other = StepObserver(), StepObserver(), SimpleNamespace()
    rank = added([first, other, second])
    assert rank.observers == [first, second]
    assert rank.find(SimpleNamespace) is other
    assert rank.find(StepObserver) is first
    assert rank.find(dict) is None
