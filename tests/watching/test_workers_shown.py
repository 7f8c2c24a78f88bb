"""Workers and the age of their weights, in the report and on the dashboard."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from made_up import event, with_a_death
from test_page import check_looks, visit

from lighthouse.history.report import report_of
from lighthouse.page.document import document
from lighthouse.pb.lighthouse_pb2 import Head, ReaderStatus

SCHEMA = json.loads((Path(__file__).parents[2] / "docs/report.schema.json").read_text())


def with_workers() -> dict[str, Any]:
    history = with_a_death()
    history.add(event("launcher", 72, "run", adopted=True, workers=["w_0", "w_1", "w_2"]))
    for name in ("w_0", "w_1"):
        history.add(event("launcher", 72, "worker", name=name, state="running", host="h", life=2))
    history.add(event("launcher", 72, "chaos", action="stop", target="w_0"))
    history.add(
        event("launcher", 72, "worker", name="w_1", state="given_up", life=2, failure="died (SIGSEGV)")
    )
    readers = [
        ReaderStatus(
            worker="w_0", name="policy", head=Head(step=9), age_ms=1500, steps_behind=2, silent_ms=5
        ),
        ReaderStatus(worker="w_0", name="policy", head=Head(step=3), silent_ms=8000),  # Its earlier process.
        ReaderStatus(worker="w_1", name="policy", head=Head(step=3), silent_ms=8000),
        ReaderStatus(worker="<b>laptop", name="policy"),
    ]
    return report_of(history, "job", readers=readers)


def test_the_report_joins_the_launchers_workers_with_the_lighthouses_readers() -> None:
    report = with_workers()
    jsonschema.validate(report["workers"], SCHEMA["properties"]["workers"])
    assert {one["name"]: (one["state"], one["restarts"], one["weights"]) for one in report["workers"]} == {
        "<b>laptop": ("running", 0, []),
        "w_0": ("frozen", 1, [{"name": "policy", "step": 9, "age_s": 1.5, "steps_behind": 2}]),
        "w_1": ("given up", 1, []),
        "w_2": ("unknown", 0, []),
    }
    assert report["failure_count"] == report_of(with_a_death())["failure_count"]


@pytest.mark.long
def test_the_dashboard_lists_the_workers(browser: Any, tmp_path: Path) -> None:
    (tmp_path / "report.html").write_text(document(with_workers()))
    page, wrong = visit(browser, (tmp_path / "report.html").as_uri(), offline=True)
    cells = page.locator('#workers tr[data-key="w_0"] td').all_inner_texts()
    assert cells == ["w_0", "frozen", "h", "policy of step 9", "1.500 s", "2", "1", "–"]  # noqa: RUF001
    assert "<b>laptop" in page.locator("#workers").inner_text()
    check_looks(page)
    assert wrong == []
