"""The arithmetic of the metrics, and changes of the writer as TensorBoard reads them. Other files have whole runs."""

from __future__ import annotations

import importlib.util
import threading
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

if importlib.util.find_spec("torchtitan") is None:  # torchtitan installs TensorBoard.
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import shown

from lighthouse.common.messages import Head
from torchft_plus.core.manager.training.outcome import Speed, StepOutcome
from torchft_plus.titan.metrics.handover import Row, Term
from torchft_plus.titan.metrics.run_statistics import BATCHES, CLOCK, RunStatistics
from torchft_plus.titan.metrics.shared_logger import SharedLogger
from torchft_plus.titan.metrics.tensorboard_sink import TensorBoardSink
from torchft_plus.titan.metrics.throughput import Throughput

TERM = Term("run", "1", 0, 0)


def outcome(step: int, contributors: int = 4, **more: Any) -> StepOutcome:
    return StepOutcome(Head(step, 1), applied=contributors > 0, contributors=contributors, **more)


def steady() -> RunStatistics:
    """Return statistics in which four groups have committed 400 tokens a second for 10 steps."""
    run_stats = RunStatistics()
    run_stats.commit(outcome(1, scalars={CLOCK: 4 * 86400.5}), 1, 400, 1)
    for step in range(2, 11):
        run_stats.commit(outcome(step), 1, 400, step)
    return run_stats


@pytest.mark.parametrize(
    ("last", "tokens", "seconds", "useful_s", "failed"),
    [
        pytest.param(outcome(11), 400, 1.2, 1.2, False, id="jitter"),
        pytest.param(outcome(11), 400, 9, 1, False, id="a save"),
        pytest.param(outcome(11, 2), 200, 1, 0.5, True, id="half the groups with half the batch"),
        pytest.param(outcome(11, 2), 400, 2, 1, True, id="half the groups with the whole batch"),
        pytest.param(outcome(11, retries=1), 400, 3, 1, True, id="a spare takes over"),
        pytest.param(outcome(11, 0), 0, 1, 0, True, id="a skip"),
        pytest.param(outcome(11, scalars={CLOCK: 1e6}), 400, 90, 1, True, id="a resume"),
    ],
)
def test_goodput_and_time_since_failure_follow_the_commits(
    last: StepOutcome, tokens: int, seconds: float, useful_s: float, failed: bool
) -> None:
    run_stats = steady()
    run_stats.commit(last, 2, tokens, 10 + seconds)
    values = run_stats.values(0)
    assert values["ft/goodput"] == pytest.approx((9 + useful_s) / (9 + seconds))
    assert values["ft/seconds_since_failure"] == pytest.approx(0 if failed else 9 + seconds)
    assert run_stats.run_id == "19700102-000000-500000"


@pytest.mark.parametrize(
    ("micro_batches", "tokens", "seconds"), [(4, 400, 2.0), (4, 400, 1.7), (16, 400, 1.45), (3, 300, 1.0)]
)
def test_the_longer_steps_of_a_long_absence_never_become_useful(micro_batches, tokens, seconds) -> None:
    run_stats = steady()
    for step in range(1, 51):
        run_stats.commit(outcome(10 + step, 3, micro_batches=micro_batches), 2, tokens, 10 + step * seconds)
    assert run_stats.values(0)["ft/goodput"] == pytest.approx((9 + 50 * tokens / 400) / (9 + 50 * seconds))


def play(work: Sequence[tuple[float, int]], steps: int) -> tuple[dict[str, float], list[str]]:
    """Run steps in which each group takes its (seconds, tokens). Return the first group's metrics and messages."""
    throughput = Throughput()
    speeds = {f"replica_{group}": Speed(seconds, 1, tokens) for group, (seconds, tokens) in enumerate(work)}
    said: list[str] = []
    for step in range(1, steps + 1):
        said += throughput.commit(step, {} if step % 10 else speeds, step * max(work)[0])
    return throughput.take_values(), said


@pytest.mark.parametrize("groups", [2, 3, 101])
def test_a_slow_group_is_named_once(groups: int) -> None:
    values, said = play([(1.5 if group == 1 else 1, 1000) for group in range(groups)], 130)
    assert (values.pop("ft/slowest_group"), values.pop("ft/slowest_group_wait")) == (1, pytest.approx(1 / 3))
    assert len(values) == groups and values["ft_groups/tokens_per_second/0"] == 1000
    assert said == [
        "group 1 is slow: the others wait for it for 33% of each step (it computes 667 tokens per second, a typical group 1,000)"
    ]


@pytest.mark.parametrize(
    ("work", "steps"),
    [((1.1, 1000), 60), ((2, 2000), 60), ((1, 500), 60), ((0.1, 0), 60), ((2, 1000), 29)],
    ids=["under a tenth", "more micro-batches", "slow with fewer", "a spare", "not for long"],
)
def test_no_group_is_reported_as_slow_without_enough_evidence(work: tuple[float, int], steps: int) -> None:
    values, said = play([(1, 1000), (1, 1000), work], steps)
    assert values and not said


def train(curve: SharedLogger, steps: range, loss: float, term: Term | None) -> SharedLogger:
    for step in steps:
        curve.committed(step, term)
        curve.log({"loss": loss}, step)
        curve.log({"validation": loss}, step)
    return curve


@pytest.mark.parametrize(("torn_bytes", "kept"), [(0, 3), (7, 2), (10_000, 0)])
def test_a_new_writer_adds_the_missing_points(tmp_path: Path, torn_bytes: int, kept: int) -> None:
    first, second = (SharedLogger(TensorBoardSink(str(tmp_path))) for _ in range(2))
    train(second, range(1, 6), 2, None)
    train(first, range(1, 4), 1, TERM).close()
    (file,) = tmp_path.glob("run/*")
    file.write_bytes(file.read_bytes()[: -torn_bytes or None])
    train(second, range(6, 8), 2, replace(TERM, from_step=5)).close()
    points = {step: 1 if step <= kept else 2 for step in range(1, 8)}
    assert shown(tmp_path / "run") == {"loss": points, "validation": points}


def test_steps_that_were_rolled_back_or_never_committed_are_not_shown(tmp_path: Path) -> None:
    train(SharedLogger(TensorBoardSink(str(tmp_path))), range(1, 9), 1, TERM).close()
    resumed = train(SharedLogger(TensorBoardSink(str(tmp_path))), range(3, 5), 2, Term("run", "2", 2, 2))
    resumed.log({"loss": 2}, 5)
    resumed.close()
    assert shown(tmp_path / "run")["loss"] == {1: 1, 2: 1, 3: 2, 4: 2}


def test_a_replaced_writer_cannot_write_after_it_resumes(tmp_path: Path) -> None:
    frozen, successor = (TensorBoardSink(str(tmp_path)) for _ in range(2))
    for sink in (frozen, successor):
        sink.write([Row(sink.open(TERM), 0, {"loss": 1})])
    with pytest.raises(FileExistsError):
        frozen.write([Row(2, 0, {"loss": 1})])


def test_a_disk_that_hangs_and_fails_costs_no_step_and_no_point(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    hangs, trained = threading.Event(), threading.Event()

    class Full(TensorBoardSink):
        def write(self, rows: Sequence[Row]) -> None:
            if not hangs.is_set():
                hangs.set()
                raise OSError("disk full" if trained.wait(60) else "training has waited")
            super().write(rows)

    curve = train(SharedLogger(Full(str(tmp_path))), range(1, 3), 1, TERM)
    assert hangs.wait(60)
    train(curve, range(3, 6), 1, TERM)
    trained.set()
    curve.close()
    assert list(shown(tmp_path / "run")["loss"]) == [1, 2, 3, 4, 5]
    assert caplog.text.count("disk full") == 1


def test_the_batches_of_a_skipped_step_count_as_lost():
    run_stats = RunStatistics()
    for step, is_skipped in ((1, False), (2, True)):
        outcome = StepOutcome(
            Head(step, 1), applied=not is_skipped, skipped=is_skipped, contributors=1, scalars={BATCHES: 3.0}
        )
        run_stats.commit(outcome, 1, 48.0, float(step))
    values = run_stats.values(batches_read=6)
    assert (values["ft/skips"], values["ft/batches_lost"], run_stats.tokens) == (1, 3, 48.0)
