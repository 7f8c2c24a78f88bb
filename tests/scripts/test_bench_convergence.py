"""``scripts/bench convergence``: its analysis of runs."""

from __future__ import annotations

from pathlib import Path

import pytest
from benchmarks.convergence import bench as convergence
from benchmarks.harness import plots


def _runs() -> dict[str, object]:
    run = {"commits": 50, "lost": 0, "seconds": 9.0, "contributors": {80: 4, 240: 3}, "batches": 240}
    runs = [
        {
            **run,
            "mode": mode,
            "seed": seed,
            "kills": 2 * ("kills" in mode),
            "final": 1.5 + seed,
            "losses": {80: 3.0, 240: 2.0},
        }
        for mode in convergence.MODES
        for seed in (1, 2)
    ]
    return {"runs": runs, "batches": 240, "kill_every_s": 5.0}


def test_convergence_table_and_failures() -> None:
    result = _runs()
    ((_, header, rows),) = convergence.tables(result)
    assert len(rows) == len(convergence.MODES) and all(len(row) == len(header) for row in rows)
    assert rows[2][:6] == ["DiLoCo, kills", "3.0000", "2.5000 to 3.5000", "0.12 M", "50, 50", "2, 2"]
    assert convergence.failures(result) == []
    assert convergence._at({80: 3.0, 240: 2.0}, 160) == 2.5
    assert convergence._at({80: 3.0, 240: 2.0}, 20) == 3.0


@pytest.mark.slow
def test_convergence_plot_is_small(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    plots.save(convergence.draw(_runs()), tmp_path / "plot.png")
    assert 0 < (tmp_path / "plot.png").stat().st_size < 200_000
