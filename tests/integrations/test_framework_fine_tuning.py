"""LoRA fine-tuning, with TRL's SFTTrainer on a tiny model and with Trainer on a pretrained one."""

import peft
import pytest
import torch
from framework_recipe import make_model
from framework_runs import HERE, run

pytestmark = pytest.mark.timeout(1800)


@pytest.mark.e2e
def test_sft_trainer_with_lora_matches_its_ddp_and_survives_a_kill(tmp_path):
    stock = run(tmp_path / "stock", "trainer", groups=1, ranks=2, stock=True, sft=True, epochs=1)
    ours = run(tmp_path / "ours", "trainer", sft=True, epochs=1)
    torch.testing.assert_close(ours.weights(), stock.weights(), rtol=0, atol=1e-5)

    faults = {"replica_0": [[5, "SIGKILL"]]}
    options = {"resume": True, "tensorboard": True, "wait_for_return_at": 6}
    job = run(tmp_path / "kill", "trainer", sft=True, epochs=7, faults=faults, **options)
    ranks = job.ranks_by_step()
    assert (len(ranks), ranks[5], ranks[-1]) == (42, [1], [0, 1])
    loaded = peft.PeftModel.from_pretrained(make_model(), job.folder / "model")
    torch.testing.assert_close(job.weights(), [dict(loaded.named_parameters())] * 2, rtol=0, atol=0)


@pytest.mark.long
def test_lora_on_a_model_sharded_in_bfloat16_survives_a_kill(tmp_path):
    options = {"ranks": 2, "fsdp": "full", "sft": True, "bf16": True, "resume": True, "wait_for_return_at": 6}
    job = run(tmp_path, "trainer", epochs=8, faults={"replica_0": [[5, "SIGKILL"]]}, **options)
    ranks = job.ranks_by_step()
    assert (len(ranks), ranks[5], ranks[-1]) == (24, [2, 3], [0, 1, 2, 3])
    loaded = dict(peft.PeftModel.from_pretrained(make_model(), job.folder / "model").named_parameters())
    assert all(one.any() for name, one in loaded.items() if "lora_B" in name)
    torch.testing.assert_close(job.weights(), [loaded] * 4, rtol=0, atol=0)


@pytest.mark.long
def test_distilgpt2_learns_as_much_with_two_kills_as_without(tmp_path):
    options = {"script": HERE / "lora_worker.py", "steps": 80, "deadline_s": 800}
    calm = run(tmp_path / "calm", "trainer", **options).rows("ends")[0]
    faults = {"replica_0": [[5, "SIGKILL"]], "replica_1": [[45, "SIGKILL"]]}
    job = run(tmp_path / "kills", "trainer", faults=faults, **options)
    ranks, (end, _) = job.ranks_by_step(), job.rows("ends")
    print(calm, end, ranks)
    assert (end["step"], ranks[5], ranks[45], ranks[-1]) == (80, [1], [0], [0, 1])
    torch.testing.assert_close(*job.weights(), rtol=0, atol=0)
    assert calm["before"] - calm["after"] > 0.2
    assert end["after"] == pytest.approx(calm["after"], abs=0.3 * (calm["before"] - calm["after"]))
