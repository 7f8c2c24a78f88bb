"""Which groups a finished run still waits for."""

from types import SimpleNamespace

import pytest

from lighthouse.history.run import RunHistory
from torchft_plus.core.launch.job_end import JobEnd
from torchft_plus.core.launch.policy.groups import Phase


@pytest.mark.parametrize(("other", "is_needed"), [(Phase.RUNNING, True), (Phase.FINISHED, False)])
def test_without_a_writer_any_finished_group_has_written_the_output(other, is_needed, monkeypatch):
    groups = {"a": SimpleNamespace(phase=Phase.RUNNING), "b": SimpleNamespace(phase=other, replica_id="b")}
    end = JobEnd(RunHistory(), groups, 10, 60)
    monkeypatch.setattr(end, "is_at_end", lambda _: True)
    assert end.may_hold_output(SimpleNamespace(id="a-1", replica_id="a")) == is_needed
