"""Slicing: everything is covered within N commits, by a function of the head alone."""

from __future__ import annotations

import itertools

from hypothesis import given, settings
from hypothesis import strategies as st

from torchft_plus.core.sentinel.slices import (
    Layout,
    Part,
    agreed_slices,
    cut,
    slice_of,
    units_of,
)


def part(name: str, size_bytes: int, class_: str = "cpu steady", whole: bool = False) -> Part:
    return Part(name, "float32", 0, size_bytes, class_, whole)


sizes = st.lists(st.integers(0, 300), max_size=40)


@given(sizes, st.integers(1, 60), st.integers(1, 10_000))
@settings(deadline=None)
def test_n_commits_in_a_row_cover_every_byte_once(
    sizes_bytes: list[int], slices: int, first_step: int
) -> None:
    layout = cut([part(f"t{index}", size) for index, size in enumerate(sizes_bytes)], 64)
    seen: dict[str, list[tuple[int, int]]] = {}
    for step in range(first_step, first_step + slices):
        for number in units_of(layout, slice_of(step, slices), slices):
            for one in layout.units[number]:
                seen.setdefault(one.name, []).append((one.start, one.end))
    for index, size in enumerate(sizes_bytes):
        ranges = sorted(seen[f"t{index}"])
        assert ranges[0][0] == 0 and ranges[-1][1] == size
        assert all(a[1] == b[0] for a, b in itertools.pairwise(ranges))


@given(sizes, st.integers(1, 60))
@settings(deadline=None)
def test_units_are_even(sizes_bytes: list[int], slices: int) -> None:
    layout = cut([part(f"t{index}", size) for index, size in enumerate(sizes_bytes)], 64)
    assert all(sum(one.size_bytes for one in unit) <= 64 for unit in layout.units)
    counts = [len(units_of(layout, number, slices)) for number in range(slices)]
    assert max(counts) - min(counts) <= 1
    if layout.units:
        assert counts[0] > 0, "the first slice is never empty: there the state is laid out"


def test_classes_are_not_mixed_and_callables_are_not_split() -> None:
    parts = [part("a", 10), part("b", 10), part("c", 10, "cpu changes"), part("d", 200, "cpu callable", True)]
    layout = cut([*parts, part("e", 100, "cpu callable", True)], 64)
    assert [[one.name for one in unit] for unit in layout.units] == [["a", "b"], ["c"], ["d", "e"]]


def test_a_layouts_digest_depends_on_names_kinds_and_cuts() -> None:
    def digest(*parts: Part, unit_bytes: int = 64) -> int:
        return cut(parts, unit_bytes).digest

    base = digest(part("a", 8), part("b", 8))
    assert base == digest(part("a", 8), part("b", 8))
    others = {
        digest(part("a", 8), part("c", 8)),
        digest(part("b", 8), part("a", 8)),
        digest(part("a", 8), part("b", 9)),
        digest(part("a", 8), Part("b", "int32", 0, 8, "cpu steady")),
        digest(part("a", 8), part("b", 8), unit_bytes=8),
        digest(part("a", 8)),
    }
    assert base not in others and len(others) == 6
    assert Layout((), 1).size_bytes == 0


def test_the_largest_proposal_is_the_slice_count() -> None:
    assert agreed_slices([0, 7, 3]) == 7 and agreed_slices([]) == 0 == agreed_slices([0, 0])
