"""With DeepSpeed's ZeRO, the saved model equals that of stock DeepSpeed under torchrun, whatever fails.

The differential test draws the stages with their usual settings. These cases add a Llama, padding, and further keys.
"""

import subprocess
import sys

import pytest
import torch
from contract_rig import ENVIRONMENT
from test_same_result_frameworks import assert_equals, assert_taken_over, launch, stock  # noqa: F401

__test__ = ENVIRONMENT == "frameworks"  # The folder runs in both environments.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
long = pytest.mark.long

KILL = [("kill", 0, 12, 2)]
"""The writer dies after its first checkpoint, which it loads when it restarts."""
OVERLAP = {"overlap_comm": True, "round_robin_gradients": True}
OFFLOAD = {"offload_optimizer": {"device": "cpu"}}
"""Accelerate then uses DeepSpeedCPUAdam, which makes each restart slower."""


def compile_cpu_adam():
    """The first build takes minutes on a busy machine, which must not count against a run's deadline."""
    code = "from deepspeed.ops.op_builder import CPUAdamBuilder; CPUAdamBuilder().load()"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=600)


def case(front, stage, ranks, name="", marks=long, **options):
    name = f"{front}-stage{stage}-ranks{ranks}{name and '-'}{name}"
    options["pause_s"] = 0.5  # The engine takes seconds to start, so the survivor slows down sooner.
    return pytest.param(ranks, {"front": front, "stage": stage} | options, id=name, marks=marks)


@pytest.mark.feature("DeepSpeed ZeRO 0 to 3", "trainer", "accelerate")
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        case("trainer", 2, 1, "wait", marks=(), batch="wait"),
        case("trainer", 1, 2, "configured", configured=1),
        case("trainer", 3, 2),
        case("trainer", 3, 1, "lora", lora=1),
        case("trainer", 2, 2, "wait", batch="wait", zero=OVERLAP),
        case("accelerate", 2, 1, "configured", configured=1),
        case("accelerate", 3, 2, "constant", batch="constant"),
        case("trainer", 0, 2),
        case("accelerate", 0, 1, "configured", configured=1),
        case("trainer", 2, 2, "offload", zero=OFFLOAD, steps=45),
        case("trainer", 3, 2, "offload", zero=OFFLOAD, steps=45),
        case("accelerate", 1, 1, "offload", zero=OFFLOAD),
    ],
)
def test_a_kill_and_a_resume_change_nothing(tmp_path, stock, ranks, options):  # noqa: F811
    if options.get("zero") == OFFLOAD:
        compile_cpu_adam()
    keys = f'fault_tolerance.batch = "{options["batch"]}"' if "batch" in options else ""
    run = launch(tmp_path / "killed", "deepspeed", groups=2, ranks=ranks, keys=keys, faults=KILL, **options)
    assert_equals(run, stock)
    default = "constant" if options["front"] == "trainer" else "wait"
    run.assert_recovered(top_up=options.get("batch", default) == "constant")
    assert not run.events("divergence"), run

    checkpoints = str(run.folder / "checkpoints")
    resumed = launch(
        tmp_path / "resumed", "deepspeed", groups=2, ranks=ranks, keys=keys, resume=checkpoints, **options
    )
    assert_equals(resumed, stock)
    assert resumed.steps[0]["step"] == 21


@pytest.mark.parametrize(
    ("ranks", "options"),
    [case("trainer", 3, 2), case("accelerate", 2, 1, "configured", configured=1)],
)
def test_a_run_resumes_from_a_checkpoint_that_was_taken_over(tmp_path, stock, ranks, options):  # noqa: F811
    run = launch(tmp_path / "killed", "deepspeed", groups=2, ranks=ranks, dies_before_save=20, **options)
    assert_equals(run, stock)
    assert_taken_over(run)
    if options["front"] == "accelerate":
        [file] = run.folder.glob("engine/global_step20/*model_states.pt")
        assert torch.load(file, weights_only=False)["note"] == "as requested"

    checkpoints = str(run.folder / "checkpoints")
    resumed = launch(tmp_path / "resumed", "deepspeed", groups=2, ranks=ranks, resume=checkpoints, **options)
    assert_equals(resumed, stock)
    assert resumed.steps[0]["step"] == 21


@long
def test_a_warm_up_is_refused(tmp_path):
    run = launch(tmp_path, "deepspeed", groups=1, front="accelerate", stage=2, warm_up=1)
    assert run.status != 0 and "warm_up() with DeepSpeed" in run.logs and not run.steps, run
