"""Each case that freezes the heap runs in its own process, since freezing is permanent."""

from __future__ import annotations

import itertools
import subprocess
import sys
import threading

import pytest

from torchft_plus.core.process import heap

PROGRAM = """
import gc, sys
from torchft_plus.core.process import heap
class Base: pass
class Derived(Base): pass
made, thawed, unfreeze = [], [], gc.unfreeze
gc.unfreeze = lambda: thawed.append(unfreeze())
actions = {"make": lambda: made.append(Derived()), "ours": heap.freeze, "theirs": gc.freeze}
for word in sys.argv[1:]:
    actions[word]()
thawed.clear()
for _ in range(2):
    assert sorted(map(id, heap.instances_of(Base))) == sorted(map(id, made))
print(bool(thawed))
"""


def thaws(*actions: str) -> bool:
    said = subprocess.check_output([sys.executable, "-c", PROGRAM, *actions], text=True, timeout=60)
    return said == "True\n"


@pytest.mark.parametrize("actions", [*itertools.permutations(["make", "ours", "theirs"])], ids="-".join)
def test_an_object_is_found_regardless_of_what_froze_it(actions: tuple[str, ...]) -> None:
    thaws(*actions, "make")


def test_a_search_holds_no_tuple_that_is_still_being_built() -> None:
    """Another thread finishes its tuple in the middle of the search, which fails if the search holds a reference to it."""
    started, resume, built = threading.Event(), threading.Event(), []

    def items():
        yield 1
        started.set()
        assert resume.wait(60)

    builder = threading.Thread(target=lambda: built.append(tuple(items())))

    class Interrupts(type):
        def __subclasscheck__(cls, other: type) -> bool:
            resume.set()
            builder.join(60)
            return super().__subclasscheck__(other)

    class Wanted(metaclass=Interrupts): ...

    wanted = Wanted()
    builder.start()
    assert started.wait(60)
    assert heap.instances_of(Wanted) == [wanted] and built == [(1,)]


def test_objects_frozen_by_a_zygote_are_thawed_only_if_they_include_a_match() -> None:
    assert not thaws("ours", "make") and thaws("make", "ours")
