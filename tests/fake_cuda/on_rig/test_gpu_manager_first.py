"""A Manager that is created before the script has chosen its GPU uses NCCL, on the model's GPU."""

import re

import manager_first
import pytest
from gpu_titan import spawns
from support.event_logs import events_in
from test_manager_first import launch

pytestmark = pytest.mark.timeout(300)
long = pytest.mark.long


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param(["--init"], id="init_process_group later"),
        pytest.param(["--nccl", "--no-set-device"], id="only the model names the GPU", marks=long),
    ],
)
def test_a_manager_created_first_uses_nccl_under_the_launcher(tmp_path, flags):
    logs = launch(tmp_path, ["--gpu", *flags], 2, ["--launch.gpus_per_rank=1"])
    manager_first.assert_trained(tmp_path, 4)
    used = re.findall(r"using NCCL \S+ between replicas on cuda:(\d)", logs)
    assert set(used) == {"0", "1"} and "VIOLATION" not in logs


@pytest.mark.parametrize(
    ("backend", "flags", "place"),
    [("gloo", ["--gpu"], "GPU"), pytest.param("nccl", [], "CPU", marks=long)],
)
def test_a_named_backend_that_cannot_reduce_the_model_is_refused_once(tmp_path, backend, flags, place):
    settings = [f"--fault_tolerance.process_group={backend}", "--launch.gpus_per_rank=1"]
    logs = launch(tmp_path, flags, 1, [*settings, "--launch.max_restarts=3"], status=2)
    assert f'is "{backend}", which cannot reduce this job\'s tensors, because they are on the {place}' in logs
    assert len(spawns(tmp_path)) == 2
    assert not any(one["kind"] == "commit" for one in events_in(tmp_path / "run/events/replica_0.0.jsonl"))
