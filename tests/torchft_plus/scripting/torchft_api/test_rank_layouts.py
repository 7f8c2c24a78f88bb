"""Two groups of two ranks compute what plain torch computes in one process, or are refused, in every layout."""

from __future__ import annotations

import re

import pytest
from rank_layouts import RANKS, REFUSED, RIGHT, Experts, Heads, Pipeline, run_all, run_four_stages
from support.rank_processes import run_ranks

from lighthouse.server.threaded import LighthouseServer

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(330)]  # The first test runs all selected scripts.
SAME_DATA = {"same data on ranks": "the ranks of this group", "same data in groups": "2 groups"}
IN_CI = {
    *SAME_DATA,
    "seed by rank",
    "unused parameters",
    "buffers",
    "own tokens, declared",
    "constant batch",
    "LocalSGD",
    "logging",
    "constant batch under FSDP",
    "inner DDP by tokens",
    "HSDP",
    "TP with plain parameters",
    "pipeline of equal stages",
    "experts",
    "loaded on rank 0",
    "reduced by hand",
    "drifting HSDP",
    "TP by hand",
}


def each_of(scripts):
    return pytest.mark.parametrize(
        "name", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.long) for name in scripts]
    )


@pytest.fixture(scope="module")
def results(request):
    own = [item for item in request.session.items if item.path == request.path and hasattr(item, "callspec")]
    names = {*SAME_DATA, *(item.callspec.params["name"] for item in own)}
    with (
        LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as one,
        LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as two,
    ):
        return run_ranks(run_all, 2 * RANKS, {1: one.address(), 2: two.address()}, names, timeout_s=300)


@pytest.mark.variants(long=10)
@each_of(RIGHT)
def test_a_layout_trains_as_plain_torch_does(name, results):
    script, ranks = RIGHT[name], [one[name] for one in results if name in one]
    assert [one.error for one in ranks] == [""] * RANKS * script.groups
    for number, one in enumerate(ranks):
        assert one.values == pytest.approx(script.expected(number % RANKS), rel=0, abs=1e-12)
        assert (
            one.values
            == ranks[number % RANKS if isinstance(script, Pipeline | Experts | Heads) else 0].values
        )


@pytest.mark.variants(long=4)
@each_of(REFUSED)
def test_an_unsupported_layout_is_refused_on_every_rank_in_the_same_step(name, results):
    _, step, pattern = REFUSED[name]
    for one in results:
        assert re.search(pattern, one[name].error)
        assert one[name].step == step


@pytest.mark.long
def test_the_middle_stages_of_a_pipeline_may_start_from_equal_values():
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        for got, expected in run_ranks(run_four_stages, 4, lighthouse.address()):
            assert got == pytest.approx(expected, rel=0, abs=1e-12)


def test_identical_gradients_are_reported_once_by_each_group_and_only_where_data_is_shared(results):
    for number, process in enumerate(results):
        found = [
            (name, text.partition(" have identical")[0])
            for name, result in process.items()
            for text in result.warnings
            if "read the same data" in text
        ]
        assert found == ([] if number % RANKS else list(SAME_DATA.items()))


def test_no_supported_layout_is_taken_for_a_loss_with_a_collective(results):
    warnings = [(name, text) for one in results for name in RIGHT.keys() & one for text in one[name].warnings]
    assert [(name, text) for name, text in warnings if "--replicas 1" in text] == []
