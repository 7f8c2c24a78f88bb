"""A Manager that is created before the script has chosen its GPU uses NCCL, on the model's GPU."""

import re

import manager_first
import pytest
from test_manager_first import launch

pytestmark = pytest.mark.timeout(300)
NCCL = "--fault_tolerance.process_group=nccl"
long = pytest.mark.long


@pytest.mark.parametrize(
    ("flags", "settings"),
    [
        pytest.param(["--init"], [NCCL], id="init_process_group later"),
        pytest.param(["--nccl", "--no-set-device"], [], id="only the model names the GPU", marks=long),
    ],
)
def test_a_manager_created_first_uses_nccl_under_the_launcher(tmp_path, flags, settings):
    logs = launch(tmp_path, ["--gpu", *flags], 2, ["--launch.gpus_per_rank=1", *settings])
    manager_first.assert_trained(tmp_path, 4)
    used = re.findall(r"using NCCL \S+ between replicas on cuda:(\d)", logs)
    assert set(used) == {"0", "1"} and "VIOLATION" not in logs


@long
def test_a_model_on_the_cpu_trains_although_the_run_file_names_nccl(tmp_path):
    assert "the model is on the CPU: using gloo" in launch(tmp_path, [], 1, [NCCL])
    manager_first.assert_trained(tmp_path, 2)
