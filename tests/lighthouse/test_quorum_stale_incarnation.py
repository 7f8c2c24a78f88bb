"""A replaced process that was only frozen connects to a Lighthouse that has lost its store (rules L7 and R2)."""

from dataclasses import replace
from itertools import permutations

import pytest
from core_driver import Driver, process, trio


@pytest.mark.parametrize("order", list(permutations(["a", "c", "c2"])), ids=" ".join)
def test_a_replaced_process_never_evicts_its_replacement(order):
    first = trio().record.q_last
    a, b, c = first.members
    second = replace(first, id=first.id + 1, members=(a, b, replace(c, process=process("c2"))))
    driver = Driver(min_replicas=1, expected_replicas=3)
    for name in order:
        driver.try_to_connect(name, first if name == "c" else second)
    assert driver.core.gone_because(process("c2")) is None
    assert driver.core._roster.peers["c"].process == process("c2")
