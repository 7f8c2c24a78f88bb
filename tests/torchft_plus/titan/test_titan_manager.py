"""``trainer.manager`` has every member in the API reference."""

import re
from pathlib import Path

import pytest

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import UnsupportedLoopError
from torchft_plus.titan.config import read
from torchft_plus.titan.manager_setup import connect

REFERENCE = (Path(__file__).parents[3] / "docs/api.md").read_text()
SETTINGS = {
    "steps": "training.steps",
    "start_quorum": "training.steps",
    "should_commit": "training.steps",
    "allreduce": "fault_tolerance.weighting",
    "set_rank_local": "[parallelism]",
    "save_checkpoint": "checkpoint.interval",
    "load_checkpoint": "checkpoint.load_step",
    "load_progress": "checkpoint.load_step",
    "load_state_dict": "checkpoint.load_step",
}


@pytest.fixture
def manager(tmp_path):
    (tmp_path / "run.toml").write_text("[fault_tolerance]\nenable = true\ngroup_size = 3\n")
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        variables = {"TORCHFT_LIGHTHOUSE": lighthouse.address(), "REPLICA_ID": "2"}
        manager = connect(read(["--job.config_file", str(tmp_path / "run.toml")], variables))
        yield manager
        manager.shutdown()


def test_each_documented_member_exists_and_unsupported_ones_name_the_setting_to_use(manager):
    table = REFERENCE.partition("| Member | Purpose |")[2].partition("\n\n")[0]
    members = [name for row in table.splitlines()[2:] for name in re.findall(r"`(\w+)", row.split("|")[1])]
    assert len(members) >= 40
    assert [name for name in members if not hasattr(manager, name)] == []
    for name, setting in SETTINGS.items():
        with pytest.raises(UnsupportedLoopError, match=rf"manager\.{name}\(\).*{re.escape(setting)}"):
            getattr(manager, name)("anything")


def test_the_shared_members_follow_the_steps(manager):
    assert (manager.data_rank(), manager.data_world_size(), manager.committed) == (2, 3, None)
    manager.ensure_step()
    manager.average_scalars({"accuracy": 0.5})
    outcome = manager.finish_step({"tokens": 8.0})
    assert (outcome.scalars, manager.scalar_averages) == ({"tokens": 8.0}, {"accuracy": 0.5})
    assert (manager.committed, manager.last_commit().step, manager.batches_committed()) == (True, 1, 1)
    assert manager.is_writer() and manager.errored() is None
