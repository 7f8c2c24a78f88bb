"""Each case runs in a process of its own, since freezing is for good."""

from __future__ import annotations

import itertools
import subprocess
import sys

import pytest

PROGRAM = """
import gc, sys
from torchft_plus.process import heap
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
def test_an_object_is_found_whoever_has_frozen_it(actions: tuple[str, ...]) -> None:
    thaws(*actions, "make")


def test_what_a_zygote_has_frozen_is_touched_only_if_it_has_such_an_object() -> None:
    assert not thaws("ours", "make") and thaws("make", "ours")
