"""TorchTitan's own fault-tolerant trainer, unmodified, on our engine: a killed group comes back and is equal, bit for bit."""

from __future__ import annotations

import importlib.util
import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.ports import free_port

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import Runs

pytestmark = [
    pytest.mark.titan,
    pytest.mark.torchtitan("0.4", "0.5"),
    pytest.mark.long,
    pytest.mark.timeout(900),
]
SCRIPT = Path(__file__).with_name("stock_titan.py")
STEPS = 50


@pytest.fixture
def runs(tmp_path: Path) -> Iterator[Runs]:
    started = Runs(tmp_path)
    yield started
    started.close()


def start(runs: Runs, replica: int) -> Any:
    return runs.fork(
        f"stock{replica}",
        [str(SCRIPT)],
        STOCK_FOLDER=str(runs.folder),
        STOCK_REPLICA=str(replica),
        STOCK_STEPS=str(STEPS),
        STOCK_RESULT=str(runs.folder / f"stock{replica}.json"),
        RANK="0",
        LOCAL_RANK="0",
        WORLD_SIZE="1",
        MASTER_ADDR="127.0.0.1",
        MASTER_PORT=str(free_port()),
        TORCHFT_LIGHTHOUSE=runs.lighthouse_address,
        TORCHFT_PLUS_EVENTS=str(runs.folder / "events"),
    )


def test_the_stock_trainer_survives_a_kill_and_heals(runs: Runs) -> None:
    runs.start_lighthouse(expected=2)
    survivor, victim = start(runs, 0), start(runs, 1)
    assert victim.wait(200) == -signal.SIGKILL, runs.tails()
    back = start(runs, 1)
    assert [survivor.wait(600), back.wait(60)] == [0, 0], runs.tails()
    results = [json.loads((runs.folder / f"stock{replica}.json").read_text()) for replica in range(2)]
    assert results[0] == results[1]
    assert results[0]["step"] == STEPS
    assert runs.events("torchtitan_ft_0", "refused") == []
    contributors = [event["contributors"] for event in runs.events("torchtitan_ft_0", "commit")]
    assert 1 in contributors[4:] and contributors[-3:] == [2, 2, 2]
