"""torchtitan's own loaders and savers, under the conditions of a long run."""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import Runs

pytestmark = [pytest.mark.titan, pytest.mark.timeout(600)]
A, B = "replica_0", "replica_1"


@pytest.fixture
def runs(tmp_path: Path) -> Iterator[Runs]:
    started = Runs(tmp_path)
    yield started
    started.close()


def batches(runs: Runs, name: str) -> list[str]:
    return re.findall(r"batch (\[[\d, ]+\])", runs.log(name))


@pytest.mark.long
@pytest.mark.e2e
def test_a_joiner_that_is_far_behind_rereads_little_data_and_saves_on_sigterm(runs: Runs) -> None:
    runs.text = runs.text.replace("seed = 42", "")
    runs.text += "batch = 'elastic'\nreader_state_every = 10\n"
    runs.text += "checkpoint_on_sigterm = true\n[checkpoint]\nenable = true\ninterval = 1000\n"
    runs.start_lighthouse(expected=2)
    survivor = runs.start(A, 10_000, groups=2)
    victim = runs.start("first", 10_000, groups=2, REPLICA_ID=B, TITAN_READ_S="0")

    def contributions() -> int:
        return sum(event["contributed"] for event in runs.events(B, "commit"))

    runs.until(lambda: contributions() >= 48, 200, "48 steps")
    victim.terminate()
    assert victim.wait(100) == 0, runs.tails()
    position, catching_up = contributions(), len(runs.events(B, "commit")) - contributions()
    (left_behind,) = (runs.folder / "dump" / "checkpoint").glob("step-*/.metadata")
    left_behind.write_bytes(b"damaged")
    again = runs.start("second", 10_000, groups=2, REPLICA_ID=B, TITAN_READ_S="0.15")
    runs.until(lambda: contributions() > position or again.poll() is not None, 200, "its return")
    for process in (survivor, again):
        process.terminate()
    assert [survivor.wait(100), again.wait(100)] == [0, 0], runs.tails()
    assert len(runs.events(B, "commit")) - contributions() - catching_up > 2, (
        "the survivor trained while the reader moved"
    )
    assert "no checkpoint is read" in runs.log("second")
    first, second = batches(runs, "first"), batches(runs, "second")
    state = position // 16 * 16 - 32  # The last one that 32 checked batches have followed.
    assert first[state - 1] not in second
    assert second[second.index(first[state]) :][:32] == first[state : state + 32]
    assert not runs.events(B, "samples_lost")
    last = max(runs.events(name, "commit")[-1]["step"] for name in (A, B))
    assert (runs.folder / "dump" / "checkpoint" / f"step-{last}" / ".metadata").exists()


@pytest.mark.long
def test_diloco_leaves_within_a_window_and_resumes_from_its_last_sync(runs: Runs) -> None:
    runs.text += (
        "semi_sync_method = 'diloco'\nsync_steps = 10\nreader_state_every = 5\ncheckpoint_on_sigterm = true\n"
    )
    runs.text += "[checkpoint]\nenable = true\n"
    runs.start_lighthouse(expected=1)
    first = runs.start("first", 20, TITAN_READ_S="0.5", TORCHFT_PLUS_STOP_GRACE_MS="1")
    runs.until(lambda: len(batches(runs, "first")) >= 12, 200, "twelve inner steps")
    first.terminate()
    assert first.wait(100) == 0, runs.tails()
    assert [path.name for path in (runs.folder / "dump" / "checkpoint").iterdir()] == ["step-10"]
    assert runs.start("second", 20, TITAN_READ_S="0").wait(200) == 0, runs.tails()
    assert batches(runs, "second")[:12] == batches(runs, "first")[:12]
    assert [event["step"] for event in runs.events(A, "commit")] == [1, 2]
