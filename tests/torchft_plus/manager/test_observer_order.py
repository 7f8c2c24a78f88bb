"""``ORDER`` is the whole truth about the order of a step's observers."""

import random
import re
from pathlib import Path
from types import SimpleNamespace

import torchft_plus
from torchft_plus.manager.job.observers import ORDER, StepObserver
from torchft_plus.manager.manager import Manager


def test_each_observer_is_listed_once():
    source = "".join(map(Path.read_text, Path(torchft_plus.__file__).parent.rglob("*.py")))
    bases = "|".join(["StepObserver", *ORDER])
    assert sorted(re.findall(rf"^ *class (\w+)\(.*\b(?:{bases})\b", source, re.MULTILINE)) == sorted(ORDER)


def test_the_order_does_not_depend_on_when_an_observer_was_added():
    observers = [type(name, (StepObserver,), {})() for name in (*ORDER[:-1], "Unlisted", ORDER[-1])]
    manager = SimpleNamespace(_observers=[])
    for observer in random.Random(0).sample(observers, len(observers)):
        Manager._observe(manager, observer)
    assert manager._observers == observers
