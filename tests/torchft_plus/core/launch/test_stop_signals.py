"""Repeated and forwarded signals must not cut the last save short."""

from __future__ import annotations

from pathlib import Path
from signal import SIGHUP, SIGINT, SIGTERM, SIGUSR1

import pytest
from support.launching import Launched, eventually, launch

from torchft_plus.core.launch.stop_signals import StopSignals


@pytest.mark.parametrize(
    ("arrivals", "kills"),
    [
        ({0: SIGTERM, 0.001: SIGTERM, 20: SIGTERM}, False),
        ({0: SIGUSR1, 300: SIGTERM, 301: SIGHUP}, False),
        ({0: SIGINT, 0.2: SIGINT, 5: SIGTERM}, False),
        ({0: SIGTERM, 5: SIGINT}, False),
        ({0: SIGINT, 0.3: SIGINT, 0.6: SIGINT}, True),
        ({0: SIGTERM, 5: SIGINT, 6: SIGINT}, True),
    ],
)
def test_only_a_second_ctrl_c_kills(arrivals: dict[float, int], kills: bool) -> None:
    signals = StopSignals()
    for now_s, number in arrivals.items():
        signals.add(number, now_s)
    assert (signals.first, signals.kills) == (arrivals[0], kills)


def saving(tmp_path: Path, number: int) -> Launched:
    run = launch(tmp_path, table="replicas = 1", plan={"*": "long_save"}, FAKE_HOLD_AT="10")
    eventually(lambda: len(run.events("commit")) == 10)
    run.process.send_signal(number)
    eventually(lambda: bool(run.events("left")))
    return run


@pytest.mark.slow
def test_a_forwarded_sigterm_lets_the_save_finish(tmp_path: Path) -> None:
    run = saving(tmp_path, SIGTERM)
    for number in (SIGTERM, SIGUSR1, SIGINT):
        run.process.send_signal(number)
    run.release()
    assert run.finish()[0] == 143 and (run.folder / "saved").exists()


@pytest.mark.slow
def test_a_second_ctrl_c_does_not_wait_for_the_save(tmp_path: Path) -> None:
    run = saving(tmp_path, SIGINT)
    eventually(lambda: bool(run.events("exit") or run.process.send_signal(SIGINT)))
    run.finish()
    assert [event["signal"] for event in run.events("exit")] == ["SIGKILL"]
