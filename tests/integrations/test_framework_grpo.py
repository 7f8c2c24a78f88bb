"""TRL's GRPOTrainer trains what its own DDP trains, and generates only with the run's weights and prompts."""

from statistics import mean

import pytest
import torch
import trl
from framework_runs import HERE, Run, run

from torchft_plus import SettingsError
from torchft_plus.rl.trl import GRPOTrainer

pytestmark = pytest.mark.timeout(600)


def grpo(folder, arguments, **options):
    return run(folder, "trainer", script=HERE / "grpo_worker.py", arguments=arguments, **options)


def assert_equal_weights(job, processes):
    first, *others = job.weights()
    torch.testing.assert_close(others, [first] * (processes - 1), rtol=0, atol=0)


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({}, marks=pytest.mark.long, id="default"),
        pytest.param({"loss_type": "grpo", "num_iterations": 2}, marks=pytest.mark.long, id="two iterations"),
        pytest.param(
            {"steps_per_generation": 3, "shuffle_dataset": False, "loss_type": "dr_grpo"},
            marks=pytest.mark.long,
            id="epochs end with a short step",
        ),
    ],
)
def test_without_a_failure_the_result_is_that_of_trls_ddp(arguments, tmp_path):
    arguments = arguments | {"max_steps": 7, "save_strategy": "no"}
    options = {"same_samples": True, "prompts": 18 if "steps_per_generation" in arguments else None}
    stock = grpo(tmp_path / "stock", arguments, groups=1, ranks=2, stock=True, **options)
    ours = grpo(tmp_path / "ours", arguments, **options)
    generated = [
        sorted((row["step"], row["prompts"], row["completions"]) for row in job.rows("generated"))
        for job in (ours, stock)
    ]
    assert generated[0] == generated[1]
    torch.testing.assert_close(ours.weights(), stock.weights(), rtol=0, atol=1e-5)


@pytest.mark.e2e
def test_a_killed_group_returns_and_the_reward_rises_without_a_repeated_prompt(tmp_path):
    faults = {"replica_0": [[5, "SIGKILL"]]}
    arguments = {"max_steps": 30, "save_steps": 4, "log_completions": True, "num_completions_to_print": 1}
    job = grpo(tmp_path, arguments, faults=faults, wait_for_return_at=6, resume=True, scaler=True)
    ranks, rows = job.ranks_by_step(), job.rows("generated")
    assert (len(ranks), ranks[5], ranks[-1]) == (30, [1], [0, 1])
    assert_equal_weights(job, 2)
    assert all(row["in_sync"] for row in rows)
    # A group generates exactly for the steps in which it counts.
    assert sorted((row["step"], int(row["name"][8])) for row in rows) == [
        (step, rank) for step, some in enumerate(ranks, 1) for rank in some
    ]
    prompts = [prompt for row in rows for prompt in row["prompts"][::4]]
    assert [prompt for row in rows for prompt in row["prompts"]] == [one for one in prompts for _ in range(4)]
    assert len(set(prompts)) == len(prompts)
    first, second = (row["completions"] for row in rows if row["step"] == 1)
    assert sum(one == other for one, other in zip(first, second, strict=True)) < 3
    assert mean(row["reward"] for row in rows[-10:]) > 0.3 + mean(row["reward"] for row in rows[:4])


@pytest.mark.long
@pytest.mark.parametrize("fsdp", [None, "full"])
def test_groups_of_two_ranks_resume_and_return_within_a_generation_batch(fsdp, tmp_path):
    """A generation batch lasts three steps."""
    arguments, options = {"num_iterations": 3, "save_steps": 4}, {"ranks": 2, "fsdp": fsdp, "resume": True}
    grpo(tmp_path, arguments | {"max_steps": 4}, **options)
    faults = {"replica_0": [[9, "SIGKILL"]]}
    job = grpo(tmp_path, arguments | {"max_steps": 27}, faults=faults, wait_for_return_at=10, **options)
    ranks, rows = job.ranks_by_step(), job.rows("generated")
    assert (len(ranks), ranks[9], ranks[-1]) == (27, [2, 3], [0, 1, 2, 3])
    assert_equal_weights(job, 4)
    back = next(step for step, some in enumerate(ranks, 1) if step > 9 and 0 in some)
    steps = {
        name: [row["step"] for row in rows if row["name"] == name] for name in ("replica_0.1", "replica_1.0")
    }
    assert steps["replica_1.0"] == [1, 4, 5, *range(7, 28, 3)]
    assert steps["replica_0.1"] == [1, 4, 5, 7, back, *(one for one in range(7, 28, 3) if one > back)]
    rounds = {}
    for row in rows:
        for prompt in row["prompts"]:
            rounds.setdefault(prompt, set()).add(((row["step"] - 1) // 3, row["name"]))
    assert {len(one) for one in rounds.values()} == {1}


@pytest.mark.long
def test_a_constant_batch_and_a_resume_with_other_groups_are_refused(tmp_path, monkeypatch):
    grpo(tmp_path, {"max_steps": 2, "save_steps": 2})
    with pytest.raises(
        AssertionError, match=r"SettingsError: .*saved with 2 ranks.* as many ranks\. Or load"
    ):
        grpo(tmp_path, {"max_steps": 4}, groups=1, resume=True)
    assert max(row["step"] for row in Run(tmp_path).rows("generated")) == 2
    monkeypatch.setenv("TORCHFT_PLUS_BATCH", "constant")
    with pytest.raises(
        AssertionError, match='SettingsError: batch="constant" is not possible with GRPOTrainer'
    ):
        grpo(tmp_path / "constant", {"max_steps": 2}, groups=1)


@pytest.mark.parametrize("name", ["sync_ref_model", "use_adaptive_entropy"])
def test_state_that_changes_outside_the_optimizer_is_refused(name, tmp_path):
    trainer = GRPOTrainer.__new__(GRPOTrainer)
    trainer.args = trl.GRPOConfig(tmp_path, use_cpu=True, bf16=False, **{name: True})
    with pytest.raises(SettingsError, match=name):
        trainer.create_accelerator_and_postprocess()
