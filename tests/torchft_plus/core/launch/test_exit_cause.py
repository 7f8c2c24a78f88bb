"""The launcher names the real cause of an exit, whatever is printed after it."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.launching import launch, scripted

from lighthouse.history.event import Event
from torchft_plus.core.launch.cluster.exit_cause import cause_of, explaining_lines

NOISE = "import atexit, sys; atexit.register(print, 'noise\\n' * {}, file=sys.stderr)\n"
FAILED_CHILD = "subprocess.CalledProcessError: Command '['train']' returned non-zero exit status 1."
TRACEBACK = ["Traceback (most recent call last):", '  File "train.py", line 1', "KeyError: 'x'"]


@pytest.mark.parametrize(
    ("lines", "status", "cause"),
    [
        ([*(f"[rank1]: {line}" for line in TRACEBACK), "noise"], 1, "KeyError: 'x'"),
        ([*TRACEBACK, "During handling:", *TRACEBACK[:2], "OSError: full", "noise"], 1, "OSError: full"),
        ([*TRACEBACK, "torchft-plus: no such key.", "noise"], 2, "no such key."),
        (["torchft-plus: a warning.", *TRACEBACK, "giving up"], 3, "giving up"),
        (["error: no --lr", "nanobind: leaked 4 instances!", " - leaked type"], 2, "error: no --lr"),
        (["word " * 1_000], 1, "word " * 200 + "..."),
        (TRACEBACK, -9, ""),
        ([*TRACEBACK, *TRACEBACK[:2], FAILED_CHILD], 1, "KeyError: 'x'"),
        ([*TRACEBACK[:2], FAILED_CHILD], 1, FAILED_CHILD),
    ],
    ids=[
        "traceback",
        "chained",
        "refusal",
        "handled earlier",
        "nanobind",
        "long",
        "signal",
        "child",
        "silent child",
    ],
)
def test_the_cause_is_found_in_a_ranks_output(lines: list[str], status: int, cause: str) -> None:
    assert cause_of(0, status, (), explaining_lines(lines, status)) == cause


def test_a_rank_that_only_lost_a_peer_rank_reports_that_ranks_exception() -> None:
    events = [
        Event("a", 0, 0.0, "fatal", fields={"reason": "rank 1 was lost"}),
        Event("a", 1, 0.1, "crashed", fields={"status": 1, "reason": "KeyError: 'x'"}),
    ]
    assert cause_of(0, 75, events, ["noise"]) == "rank 1: KeyError: 'x'"
    assert cause_of(0, 75, events[:1], ["noise"]) == "rank 1 was lost"
    killed_early = Event("a", 1, 0.1, "fatal", fields={"reason": "KeyError: 'x'", "raised": True})
    assert cause_of(0, 75, [events[0], killed_early], ["noise"]) == "rank 1: KeyError: 'x'"


@pytest.mark.slow
def test_a_refusal_is_shown_although_a_library_prints_at_exit(tmp_path: Path) -> None:
    run = scripted(
        tmp_path, STEP=NOISE.format(30) + "print('torchft-plus: step-4 is unusable.'); sys.exit(2)"
    )
    status, output = run.finish()
    assert status == 2 and "died (exit status 2): step-4 is unusable." in output and "noise" not in output
    assert run.summary()["reason"] == "step-4 is unusable."


@pytest.mark.long
@pytest.mark.slow
def test_an_exception_before_the_manager_is_an_event(tmp_path: Path) -> None:
    trainer = tmp_path / "train.py"
    trainer.write_text(NOISE.format(500) + "from torchft_plus import Manager\nraise OSError('no data')")
    run = launch(tmp_path, table="replicas = 1\nmax_restarts = 0", trainer=trainer)
    status, output = run.finish()
    assert status == 1 and "replica_0.0 died (exit status 1): OSError: no data" in output, output
    assert [event["reason"] for event in run.events("crashed")] == ["OSError: no data"]
