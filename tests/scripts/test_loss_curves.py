"""scripts/loss_curves.py draws no plot of a run that does not show what the plot claims."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import loss_curves
import pytest
from loss_curves import GROUPS, KILLS, STEPS, Curve, problems

FAILURES = [{"replica_id": group, "healed": True} for group in KILLS.values()]


def _groups(away: int, kills: int = len(KILLS)) -> Curve:
    absent = {kill + 1 + later for kill in list(KILLS)[:kills] for later in range(away)}
    return {step: GROUPS - (step in absent) for step in range(1, STEPS + 1)}


def test_groups_that_return_in_time_pass() -> None:
    assert problems(FAILURES, _groups(away=9)) == []
    assert loss_curves.departures(_groups(away=9)) == [kill + 1 for kill in KILLS]


@pytest.mark.parametrize(
    ("failures", "groups", "message"),
    [
        (FAILURES[:2], _groups(away=9, kills=2), "were to be killed"),
        ([*FAILURES[:2], FAILURES[2] | {"healed": False}], _groups(away=9), "replica_1 did not return"),
        (FAILURES, _groups(away=40), "only 2 of 3 groups"),
        (FAILURES, _groups(away=0), "groups went missing in the steps []"),
    ],
)
def test_a_missing_kill_or_return_fails(failures: list[dict[str, Any]], groups: Curve, message: str) -> None:
    assert message in "\n".join(problems(failures, groups))


@pytest.mark.parametrize("difference", [1e-2, float("nan")])
def test_other_weights_fail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, difference: float) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run/summary.json").write_text(json.dumps({"failures": FAILURES}))
    monkeypatch.setattr(loss_curves, "read_curve", lambda *_: _groups(away=9))
    monkeypatch.setattr(loss_curves, "weight_difference", lambda _: difference)
    with pytest.raises(SystemExit, match="The jobs differ"):
        loss_curves.report(tmp_path)
    assert not list(tmp_path.glob("same-result.*"))
