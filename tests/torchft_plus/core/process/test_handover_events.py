"""What a predecessor still writes to its group's event log."""

import json

from lighthouse.common.events import ENVIRONMENT_VARIABLE, EventLog
from torchft_plus.core.process import succession


def test_a_save_after_the_handover_reaches_the_log_of_the_group(tmp_path, monkeypatch):
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(tmp_path))
    monkeypatch.setattr(succession, "_overlaps", [])
    events = EventLog.from_environment("a.0", "a.0")
    succession.hand_over(events, "a.0")
    for kind in ("busy", "saved", "end"):
        events.emit(kind, step=8)
    (line,) = (tmp_path / "a.0.jsonl").read_text().splitlines()
    assert json.loads(line).items() >= {"kind": "saved", "step": 8, "process": "a.0"}.items()
    assert len((tmp_path / "handover/a.0.jsonl").read_text().splitlines()) == 3
