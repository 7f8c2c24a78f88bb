"""The stages decide the order of a step's observers."""

import random
from types import SimpleNamespace

from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import JobServices


def added(parts):
    job = SimpleNamespace(observers=[], _parts={})
    for part in parts:
        JobServices.add(job, part)
    return job


def test_the_order_of_the_stages_does_not_depend_on_when_an_observer_was_added():
    observers = [type(stage.name, (StepObserver,), {"stage": stage})() for stage in Stage]
    assert added(random.Random(0).sample(observers, len(observers))).observers == observers


def test_observers_of_one_stage_keep_their_order_and_other_parts_are_only_found():
    first, second, other = StepObserver(), StepObserver(), SimpleNamespace()
    job = added([first, other, second])
    assert job.observers == [first, second]
    assert JobServices.find(job, SimpleNamespace) is other
    assert JobServices.find(job, StepObserver) is first
    assert JobServices.find(job, dict) is None
