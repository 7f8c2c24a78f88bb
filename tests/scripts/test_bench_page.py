"""``scripts/bench report``: the page generated from recorded figures."""

from __future__ import annotations

import math
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
from benchmarks import page
from benchmarks.__main__ import main
from benchmarks.benches import BENCHES
from benchmarks.harness import plots, report, summary
from benchmarks.run_all import DOCS
from benchmarks.state import steps as state_steps

pytestmark = pytest.mark.xdist_group("bench_page")  # Only one worker imports matplotlib.

ABOUT = {
    "time": "2026-01-02 03:04:05 UTC",
    "command": "scripts/bench x",
    "cpu": "a CPU",
    "cores": 2,
    "torch": "2.13",
}


def _kill(stall_s: float | None, died: int = 0, lost: int = 0) -> dict[str, Any]:
    return {
        "victim": "replica_1",
        "normal_step_s": 0.04,
        "stall_s": stall_s,
        "survivors_died": died,
        "steps_lost": lost,
        "restart_to_commit_s": 3.0,
        "rejoin_stall_s": 0.01,
    }


def _variant(name: str, kills: list[dict[str, Any]], ended: str = "") -> dict[str, Any]:
    return {
        "variant": name,
        "title": name,
        "kills": kills,
        "ended_early": ended,
        "steps_compared": 5,
        "steps_that_differ": 0,
        "jobs_lost": 0,
    }


RECOVERY = {
    "variants": [
        _variant("plus", [_kill(0.1), _kill(0.2), _kill(0.3)]),
        _variant(
            "torchft",
            [_kill(5.0, lost=1), _kill(None, died=2)],
            "it ended, see /scratch/bench-x/replica_0.log",
        ),
        _variant("torchft-tuned", [_kill(None, died=2)]),
    ]
}
WINDOWS = {
    "systems": [
        {"system": "torchft_plus", "kills": [{"lost": 0, "stall_s": 0.1, "died": False}]},
        {"system": "torchft", "kills": [{"lost": 20, "stall_s": 4.0, "died": False}]},
    ]
}


def _load(system: str, groups: int, round_ms: list[float]) -> dict[str, Any]:
    keys = (
        "connect_ms",
        "connect_cpu_s",
        "rest_share",
        "rest_client_share",
        "round_cpu_s",
        "round_client_cpu_s",
    )
    series: dict[str, list[float]] = {key: [] for key in ("reported_ms", "broken_ms", "join_ms")}
    zeros = dict.fromkeys(keys, 0.0)
    return {
        "system": system,
        "groups": groups,
        "round_ms": round_ms,
        "other_load_cores": 0.0,
        **zeros,
        **series,
    }


LIGHTHOUSE = {
    "loads": [
        _load("torchft_plus", 128, [20.0, 30.0]),
        _load("torchft", 128, [10.0, 10.0]),
        _load("torchft_plus", 1024, [99.0]),
        _load("torchft_plus", 4096, []),
    ],
    "steps": None,
    "rest_s": 1.0,
}


def _transfer(mode: str, gb_s: float, extra: float) -> dict[str, Any]:
    spread = dict.fromkeys(("gb_s", "gb_s_p10", "gb_s_p90", "gb_s_low", "gb_s_high"), gb_s)
    counts = {
        "runs": 3,
        "cpu_s_gb": 0.5,
        "donor_extra": 0.0,
        "receiver_extra": extra,
        "other_load_cores": 0.0,
    }
    return {"size_mb": 64, "mode": mode, **spread, **counts}


STATE = {
    "transfer": [_transfer("ours", 3.0, 0.0), _transfer("http", 1.0, 1.0), _transfer("pg", 4.0, 0.0)],
    "steps": [
        state_steps._entry(
            state_steps.Variant("torchft_plus", throttled=True, compute="device"),
            [
                {
                    **dict.fromkeys(("normal_s", "three_s"), [0.04] * 30),
                    "during_s": [0.05] * 30 + [0.4],
                    "join_s": 1.0,
                    "steps_that_differ": 0,
                }
            ],
        )
    ],
}


def _goodput_row(name: str, tokens_per_s: float, timeline: list[list[int]]) -> dict[str, Any]:
    counts = dict.fromkeys(
        ("kills", "kills_skipped", "steps_lost", "restarts", "own_deaths", "total_losses"), 0
    )
    return {
        "name": name,
        "ended_early": "",
        "undisturbed_tokens_per_s": 100.0,
        "tokens_per_s": tokens_per_s,
        "share_raw": tokens_per_s / 100,
        "share_corrected": tokens_per_s / 80,
        "share_corrected_restart": tokens_per_s / 90,
        "absences": [],
        "deaths": [],
        "digests_differ": 0,
        "digests_compared": 3,
        "own_cores": [0.5, 0.9],
        "others_cores": [0.1, 0.2],
        "timeline": timeline,
        **counts,
    }


def _outcome(system: str, share: float, ended_s: float | None, error: str = "") -> dict[str, Any]:
    return {
        "scenario": "lighthouse",
        "system": system,
        "normal_steps_per_s": 5.0,
        "window_s": 30.0,
        "steps": 9,
        "share": share,
        "longest_gap_s": 0.3,
        "steps_lost": 0,
        "survivors_died": 0,
        "went_on": ended_s is None,
        "ended_s": ended_s,
        "victim_back_s": None,
        "digests_differ": 0,
        "error": error,
    }


GOODPUT = {
    "settings": {"groups": 3, "seconds": 40.0, "kill_every_s": 20.0, "state_bytes": 1000},
    "goodput": {
        "rows": [
            _goodput_row("torchft_plus", 72.0, [[0, 10], [1, 20]]),
            _goodput_row("torchft tuned", 20.0, [[0, 5], [1, 5]]),
            _goodput_row("torchft tuned, allreduce", 40.0, [[0, 9], [1, 9]]),
            {"name": "torchft default", "ended_early": "it does not train, see /scratch/x/y.log"},
            _goodput_row("checkpoint-restart", 50.0, []),
            _goodput_row("launcher, zygote", 80.0, []),
        ]
    },
    "scenarios": [
        _outcome("torchft_plus", 1.0, None),
        _outcome("torchft default", 0.0, 60.1),
        _outcome("torchft tuned", 0.0, None, error="it did not start"),
    ],
}


def _make(folder: Path, **results: dict[str, Any]) -> tuple[str, list[str]]:
    """Return the page and appendix of these results, and the problems that were reported."""
    for name, result in results.items():
        report.write(folder, name, ABOUT, result, [], ["a note"])
    failed = page.write(folder, folder / "docs")
    return _both_pages(folder / "docs"), failed


def _both_pages(docs: Path) -> str:
    return (docs / page.PAGE).read_text() + (docs / page.APPENDIX).read_text()


def _row(text: str, what: str) -> list[str]:
    (line,) = [line for line in text.splitlines() if line.startswith(f"| {what} |")]
    return [cell.strip() for cell in line.strip("|").split("|")][1:]


def test_the_summary_is_computed_and_says_what_is_missing(tmp_path: Path) -> None:
    text, failed = _make(tmp_path, recovery=RECOVERY, windows=WINDOWS, lighthouse=LIGHTHOUSE, state=STATE)
    assert failed == []
    gap = _row(text, "Survivors' stall after a kill, s")
    assert gap[:3] == ["0.200 [0.100..0.300]", "5.00", "no survivor"]
    assert gap[4] == "25.0 x [16.7..50.0]"
    assert _row(text, "The same if no launcher reports the exit, s")[0] == "not measured"
    assert _row(text, "Kills that also crashed the survivors")[:3] == ["0 of 3", "1 of 2", "1 of 1"]
    assert _row(text, "Steps that survivors lose per kill")[:3] == ["0", "1", "no survivor"]
    assert _row(text, "Inner steps lost to a kill during a DiLoCo sync")[:2] == ["0", "20"]
    assert _row(text, "The survivor's stall in that sync, s")[4] == "40.0 x"
    # The row has the same format where torchft is ahead.
    assert _row(text, "Quorum round with 128 groups, ms")[4] == "0.400 x [0.333..0.500]"
    assert _row(text, "Quorum round with 1024 groups, ms")[:2] == ["99.0", "not measured"]
    assert _row(text, "Transfer of 64 MB of state, GB/s")[4] == "0.750 x"
    joining = "during a join over a slow link, relative to the normal"
    assert _row(text, f"Survivors' p95 step {joining} p95")[:2] == ["1.25", "not measured"]
    assert _row(text, f"Survivors' worst step {joining} median")[0] == "10.0"
    assert _row(text, "Step time without failures, relative to DDP")[0] == "not measured"


def test_the_page_has_every_bench_its_origin_and_its_failures(tmp_path: Path) -> None:
    report.write_failure(tmp_path, "overhead", "scripts/bench overhead", "no answer")
    text, failed = _make(tmp_path, recovery=RECOVERY, state=STATE)
    for name in BENCHES:
        assert f"\n## {name.capitalize()}\n" in text
    section = text.split("## Recovery")[1].split("\n## ")[0]
    assert "\nscripts/bench x\n" in section
    assert "Measured 2026-01-02, a CPU, 2 cores, torch 2.13." in section
    assert "**Failed:** torchft: it ended, see replica_0.log" in section
    (message,) = failed
    assert "scripts/bench overhead" in message and "no answer" in message
    assert "not measured" in text.split("## Windows")[1]
    assert "/scratch/" not in text


def test_the_committed_results_rebuild_the_committed_page(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(plots, "save", lambda *_: None)
    shutil.copytree(DOCS / page.PICTURES, tmp_path / page.PICTURES)
    shutil.copy(DOCS / page.PAGE, tmp_path)
    committed = (DOCS / page.APPENDIX).read_text()
    emptied = committed
    for stored in (DOCS / page.PICTURES).glob("*.json"):
        emptied = re.sub(
            rf"(?s)(?<=<!-- begin {stored.stem} -->).*(?=<!-- end {stored.stem} -->)", "", emptied
        )
    assert emptied != committed
    (tmp_path / page.APPENDIX).write_text(emptied)
    assert page.write(tmp_path / "no new results", tmp_path) == []
    without_plots = re.compile(r"!\[.*\n\n")  # matplotlib is optional
    assert without_plots.sub("", _both_pages(tmp_path)) == without_plots.sub("", _both_pages(DOCS))


def test_a_new_result_changes_only_its_own_block_and_summary_rows(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    before = _both_pages(DOCS)
    for name in (page.PAGE, page.APPENDIX):
        shutil.copy(DOCS / name, tmp_path / "docs")
    after, failed = _make(tmp_path, windows=WINDOWS)
    assert failed == []
    assert _row(after, "The survivor's stall in that sync, s")[4] == "40.0 x"
    own = re.compile(r"(?s:<!-- begin windows -->.*<!-- end windows -->)|.*#windows\) \|\n")
    assert own.sub("", after) == own.sub("", before)
    assert (tmp_path / "docs" / page.PICTURES / "windows.json").exists()


def test_goodput_in_the_summary_takes_each_system_at_its_best(tmp_path: Path) -> None:
    text, failed = _make(tmp_path, goodput=GOODPUT)
    assert failed == []
    tokens = _row(text, "Committed tokens/s with periodic kills")
    assert tokens[:5] == ["72.0", "failed, see the details", "40.0", "50.0", "1.80 x"]
    launched = _row(text, "With our launcher, which restarts from a preloaded process")
    assert launched[:5] == ["80.0", "failed, see the details", "40.0", "50.0", "2.00 x"]
    corrected = _row(text, "The same, corrected for absent groups")
    assert corrected[:4] == ["0.900", "failed, see the details", "0.500", "0.625"]
    (fault,) = [
        line for line in text.splitlines() if line.startswith("| Lighthouse killed, back after 10 s: ")
    ]
    assert "| 1.00 | 0, all ended after 60.1 s | failed, see the details | - | - |" in fault
    assert "/scratch/" not in text
    assert "**Failed:** torchft default: it does not train, see y.log" in text
    assert "it does not train, see y.log" in (tmp_path / "docs" / page.PICTURES / "goodput.json").read_text()
    assert "not measured" in next(line for line in text.splitlines() if line.startswith("| a group frozen"))


def test_odd_figures_are_shown_without_ratios(tmp_path: Path) -> None:
    odd = {
        "variants": [_variant("plus", [_kill(math.nan), _kill(0.0)]), _variant("torchft", [_kill(math.inf)])]
    }
    text, failed = _make(tmp_path, recovery=odd)
    assert failed == []
    assert _row(text, "Survivors' stall after a kill, s")[:5] == [
        "0",
        "not measured",
        "not measured",
        "-",
        "-",
    ]


def test_unreadable_results_are_reported_and_do_not_affect_the_rest(tmp_path: Path) -> None:
    (tmp_path / "state.json").write_text("{half")
    text, failed = _make(tmp_path, windows={"systems": [{"system": "torchft"}]}, lighthouse=LIGHTHOUSE)
    assert len(failed) == 2
    assert "state.json cannot be read" in failed[0]
    assert "windows.json has the format of another version" in failed[1]
    assert not (tmp_path / "docs" / page.PICTURES / "windows.json").exists()
    assert _row(text, "The survivor's stall in that sync, s")[0] == "not measured"
    assert _row(text, "Quorum round with 128 groups, ms")[0] == "25.0 [20.0..30.0]"


def test_no_page_is_written_without_results(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", "--out", str(tmp_path), "--docs", str(tmp_path / "docs")]) == 1
    assert "has no benchmark results" in capsys.readouterr().err
    assert not (tmp_path / "docs").exists()


@pytest.mark.slow
def test_plots_are_small_and_stale_ones_are_removed(tmp_path: Path, monkeypatch) -> None:
    pytest.importorskip("matplotlib")
    text, failed = _make(tmp_path, recovery=RECOVERY, lighthouse=LIGHTHOUSE, state=STATE, goodput=GOODPUT)
    assert failed == []
    pictures = tmp_path / "docs" / page.PICTURES
    assert {path.name for path in pictures.glob("*.png")} == {
        *("recovery.png", "lighthouse.png", "state.png", "goodput.png")
    }
    assert all(0 < path.stat().st_size < 80_000 for path in pictures.glob("*.png"))
    assert all(f"]({page.PICTURES}/{path.name})" in text for path in pictures.glob("*.png"))
    monkeypatch.setattr(plots, "available", lambda: False)
    text, _ = _make(tmp_path, state=STATE)
    assert not (pictures / "state.png").exists()
    assert "state.png" not in text


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (0, "0"),
        (0.01234, "0.0123"),
        (1.0, "1.00"),
        (99.95, "100.0"),
        (1234.5, "1234"),
        (math.nan, "-"),
        (-2.5, "-2.50"),
    ],
)
def test_figures_have_three_digits(value: float, shown: str) -> None:
    assert summary.digits(value) == shown


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("see /scratch/bench-1/a.log", "see a.log"),
        ("0.9 GB/s, 1/2 of http://it/is/so", "0.9 GB/s, 1/2 of http://it/is/so"),
        ("docs/x/y.md and (/a/b/c)", "docs/x/y.md and (c)"),
    ],
)
def test_local_paths_are_not_published(text: str, shown: str) -> None:
    assert page.without_places(text) == shown


def _anchors(path: Path) -> set[str]:
    """Return the anchors that common renderers derive from the headings."""
    headings = re.findall(r"^#+ (.+)$", path.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_link_to_the_appendix_has_an_anchor(tmp_path: Path) -> None:
    text, _ = _make(tmp_path, recovery=RECOVERY, windows=WINDOWS)
    anchors = _anchors(tmp_path / "docs" / page.APPENDIX)
    linked = set(re.findall(rf"\]\({page.APPENDIX}#([^)]+)\)", text))
    assert linked and linked <= anchors
