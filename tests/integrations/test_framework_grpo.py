"""TRL's GRPOTrainer trains what its own DDP trains, and generates only with the run's weights and prompts."""

from statistics import mean

import pytest
import torch
import trl
from forked_groups import assert_equal, rows, run, weights
from support.forks import FRAMEWORKS

from torchft_plus import SettingsError
from torchft_plus.rl.trl import GRPOTrainer

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("grpo")]
PRELOAD = (*FRAMEWORKS, "torchft_plus.rl.trl")


def grpo(folder, arguments, **options):
    run(folder, "grpo_worker.py", "trainer", preload=PRELOAD, arguments=arguments, **options)
    return folder


@pytest.mark.e2e
def test_without_a_failure_the_result_is_that_of_trls_ddp(tmp_path):
    arguments = {"loss_type": "grpo", "num_iterations": 2, "max_steps": 7, "save_strategy": "no"}
    stock = grpo(tmp_path / "stock", arguments, groups=1, ranks=2, stock=True, same_samples=True)
    ours = grpo(tmp_path / "ours", arguments, same_samples=True)
    generated = [
        sorted((row["step"], row["prompts"], row["completions"]) for row in rows(job, "generated"))
        for job in (ours, stock)
    ]
    assert generated[0] == generated[1]
    torch.testing.assert_close(weights(ours), weights(stock), rtol=0, atol=1e-5)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.parametrize("batch", [None, "elastic"])
@pytest.mark.variants(ci=0, long=1)
def test_a_killed_group_returns_and_the_reward_rises_without_a_repeated_prompt(tmp_path, monkeypatch, batch):
    if batch:
        monkeypatch.setenv("TORCHFT_PLUS_BATCH", batch)
    arguments = {"max_steps": 30, "save_steps": 4, "log_completions": True, "num_completions_to_print": 1}
    grpo(tmp_path, arguments, kill=5, resume=True)
    counted = {(row["step"], row["name"]) for row in rows(tmp_path, "steps") if row["contributed"]}
    assert max(counted)[0] == 30 and (30, "replica_0.0") in counted
    assert (6, "replica_0.0") not in counted if batch else len(counted) == 2 * 30
    assert_equal(*weights(tmp_path))
    generated = rows(tmp_path, "generated")
    assert all(row["in_sync"] for row in generated)
    # A group generates exactly for the steps in which it counts.
    assert sorted((row["step"], row["name"]) for row in generated) == sorted(counted)
    prompts = [prompt for row in generated for prompt in row["prompts"]]
    assert prompts == [one for one in prompts[::4] for _ in range(4)]
    assert len(set(prompts)) == len(prompts) // 4
    first, second = (row["completions"] for row in generated if row["step"] == 1)
    assert sum(one == other for one, other in zip(first, second, strict=True)) < 3
    rewards = [row["reward"] for row in generated]
    assert mean(rewards[-10:]) > 0.3 + mean(rewards[:4])


@pytest.mark.long
def test_a_constant_batch_and_a_resume_with_other_groups_are_refused(tmp_path, monkeypatch):
    grpo(tmp_path, {"max_steps": 2, "save_steps": 2})
    with pytest.raises(
        AssertionError, match=r"SettingsError: .*saved with 2 ranks.* as many ranks\. Or load"
    ):
        grpo(tmp_path, {"max_steps": 4}, groups=1, resume=True)
    assert max(row["step"] for row in rows(tmp_path, "generated")) == 2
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
