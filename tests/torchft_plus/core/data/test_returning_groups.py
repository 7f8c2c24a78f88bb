"""A group that returns without some state of the script stays out, and a healthy one gets in (rules M29, M30)."""

import contextlib
import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import returning_group
import torch
from returning_group import GROUPS, Group, Script, by_torch_alone, noisy
from support import forks

from lighthouse.common import exit_status
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.data.randomness.seeding import generators_kept

LOOPS = pytest.mark.parametrize("with_loader", [True, False], ids=["steps", "ConstantBatch"])


@pytest.fixture(autouse=True)
def two_groups(monkeypatch, tmp_path):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", str(GROUPS))
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    monkeypatch.setenv("TORCHFT_PLUS_JOB_ID", "returns")  # A returning group may be another program.
    with generators_kept():
        yield


@contextlib.contextmanager
def running(script, with_loader=True):
    """Yield the address of a run whose first group has taken some steps, and that group. It takes two more at the end."""
    has_begun, is_over, last_steps = threading.Event(), threading.Event(), iter([False, False, True])

    def is_done():
        if len(first.steps) >= 3:
            has_begun.set()
        return is_over.wait(0.01) and next(last_steps)

    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        first = Group(lighthouse.address(), 0, script)
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(first.train, is_done, with_loader)
            try:
                assert has_begun.wait(60)
                yield lighthouse.address(), first
            finally:
                is_over.set()
            assert result.result() is None


def play(script, of_returning, with_loader=True, contributions=2):
    with running(script, with_loader) as (address, first):
        late = Group(address, 1, of_returning)
        ended = late.train(lambda: late.contributions >= contributions, with_loader)
    return first, late, ended


def events(folder, kind):
    lines = [
        line for file in sorted(folder.glob("replica_1*.jsonl")) for line in file.read_text().splitlines()
    ]
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


def assert_as_torch_alone(group):
    expected = by_torch_alone(group.script, group.manager.current_step())
    torch.testing.assert_close(list(group.net.parameters()), list(expected.parameters()))


@pytest.mark.variants(ci=2)
@pytest.mark.each_row_once
@LOOPS
@pytest.mark.parametrize(
    ("lost", "text"),
    [
        ({"scale": 1.001}, "its loss for one batch is"),
        ({"stops_gradient": True}, "same batch as replica_0, and its gradient of '4.bias' differs"),
        ({"shift": 0.01}, "its batch differs from the one that replica_0 has read"),
        ({"momentum": 0.5}, "its buffers differ by"),
    ],
)
def test_a_group_that_computes_something_else_stays_out(lost, text, with_loader):
    script = Script(momentum=0.1 if "momentum" in lost else None)
    first, late, ended = play(script, replace(script, **lost), with_loader)
    assert ended.code == exit_status.NOT_REPRODUCIBLE and not late.contributions
    assert text in ended.reason and "register_values" in ended.reason
    assert_as_torch_alone(first)


@LOOPS
def test_a_healthy_group_returns_without_a_reservation(with_loader, tmp_path):
    first, _, ended = play(Script(momentum=0.1), Script(momentum=0.1), with_loader)
    assert ended is None and not events(tmp_path, "warning")
    assert [(one["outcome"], one["witness"]) for one in events(tmp_path, "proof")] == [
        ("passed", "replica_0")
    ]
    assert_as_torch_alone(first)


@pytest.mark.slow
def test_a_return_costs_the_survivor_one_micro_batch():
    first, late, _ = play(Script(accumulate=4), Script(accumulate=4), contributions=3)
    in_sync = [outcome.head.step for outcome, _ in late.steps if not outcome.catching_up]
    forwards = {outcome.head.step: count for outcome, count in first.steps}
    assert [forwards[step] for step in in_sync] == [8, 5, 4, 4]
    assert_as_torch_alone(first)


@pytest.mark.parametrize(
    ("noise", "code"), [("loss_noise", "proof_noisy"), ("data_noise", "proof_other_data")]
)
def test_noise_that_hides_the_answer_is_a_reservation(noise, code, tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_ACCEPT_DIFFERENCES", "proof_other_data,data_not_repeatable")
    _, _, ended = play(Script(**{noise: 3.0}), Script(**{noise: 3.0}))
    [warning] = events(tmp_path, "warning")
    assert ended is None and warning["code"] == code
    assert warning.get("known", False) == (code == "proof_other_data")


def test_a_value_that_each_forward_advances_is_not_taken_for_noise(tmp_path):
    _, _, ended = play(Script(scale=1.003), Script(ramp=1e-3))
    [warning] = events(tmp_path, "warning")
    assert ended is None and warning["code"] == "proof_drifts"


@pytest.mark.slow
@pytest.mark.parametrize(("scale", "outcome"), [(1 - 1e-4, "passed"), (1.01, "failed")])
def test_two_proven_groups_show_what_a_healthy_difference_is(scale, outcome, tmp_path):
    """The second group's kernels change after its proof."""
    is_proven, is_over = threading.Event(), threading.Event()

    def is_done():
        if second.contributions:
            second._scale = 1 + 1e-4
            is_proven.set()
        return is_over.is_set()

    with running(Script(accumulate=2)) as (address, first), ThreadPoolExecutor(1) as pool:
        second = Group(address, 2, first.script)
        result = pool.submit(second.train, is_done)
        try:
            assert is_proven.wait(60)
            late = Group(address, 1, replace(first.script, scale=scale))
            late.train(lambda: any(one["outcome"] != "differs" for one in events(tmp_path, "proof")))
        finally:
            is_over.set()
        assert result.result() is None
    assert [one["outcome"] for one in events(tmp_path, "proof")] == ["differs", outcome]
    assert not any(one.get("reservation") for one in events(tmp_path, "warning"))
    expected = by_torch_alone(first.script, first.manager.current_step())
    torch.testing.assert_close(list(first.net.parameters()), list(expected.parameters()), atol=1e-4, rtol=0)


def test_a_difference_is_found_despite_small_noise():
    script = Script(gradient_noise=1e-3)
    assert play(script, replace(script, scale=1.1))[2].code == exit_status.NOT_REPRODUCIBLE


@pytest.mark.slow
def test_a_group_that_changes_the_weights_by_scores_that_it_has_lost_leaves_before_its_next_gradient_counts():
    script = Script(prunes_every=25)
    first, _, ended = play(script, script, contributions=1000)
    assert ended.code == exit_status.NOT_REPRODUCIBLE and "0.weight" in ended.reason
    assert_as_torch_alone(first)


@pytest.mark.variants(long=1)
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("precision", "returns"),
    [
        ("bf16", 5),
        *(pytest.param(one, 10, marks=pytest.mark.long) for one in ("autocast", "float32")),
    ],
)
def test_dropout_and_nondeterministic_kernels_keep_no_group_out(precision, returns, tmp_path):
    """The returning group has its own process, because threads share the generators that dropout uses."""
    with running(noisy(precision)) as (address, _):
        command = [sys.executable, returning_group.__file__, address, str(returns), precision]
        forks.run(command, check=True, timeout=850)
    outcomes = [one["outcome"] for one in events(tmp_path, "proof")]
    print({outcome: outcomes.count(outcome) for outcome in set(outcomes)})
    assert outcomes.count("passed") == returns
