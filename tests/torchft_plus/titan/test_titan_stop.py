"""``torchft-plus stop`` under TorchTitan when there is nowhere to save."""

import importlib.util

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import Runs

from torchft_plus.cli import main

pytestmark = [pytest.mark.titan, pytest.mark.e2e, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    "table", ["enable = false", pytest.param("enable = true\nload_only = true", marks=pytest.mark.long)]
)
def test_a_stop_without_checkpoints_ends_with_status_0_and_claims_no_save(tmp_path, table):
    runs = Runs(tmp_path)
    try:
        runs.text += f"[checkpoint]\n{table}\n"
        runs.start_lighthouse(expected=1)
        group = runs.start("group", 10_000)
        runs.until(lambda: bool(runs.events("replica_0", "commit")), 200, "a step")
        assert main(["stop", "--address", runs.lighthouse_address, "--yes"]) == 0
        assert group.wait(100) == 0, runs.tails()
    finally:
        runs.close()
    assert [kind for kind in ("saving", "saved", "busy", "fatal") if runs.events("replica_0", kind)] == []
    assert any("no checkpoint" in event["text"] for event in runs.events("replica_0", "warning"))
    assert not list(tmp_path.glob("dump/checkpoint/*"))
