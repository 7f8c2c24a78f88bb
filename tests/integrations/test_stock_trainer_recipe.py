"""The recipe of 0.1.0, which passes our wrapper to Hugging Face's own Trainer, saves a model that loads."""

import peft
import pytest
import torch
import transformers

from lighthouse.compat import deprecation
from torchft_plus import DistributedDataParallel, LighthouseServer, Manager, Optimizer, ProcessGroupGloo


def gpt2():
    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 1}
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))


@pytest.mark.parametrize("lora", [False, True])
def test_the_final_model_and_the_checkpoints_hold_the_trained_weights(lora, tmp_path, monkeypatch):
    monkeypatch.setattr(deprecation, "_warned", set())
    model = (
        peft.get_peft_model(gpt2(), peft.LoraConfig(r=2, fan_in_fan_out=True, target_modules=["c_attn"]))
        if lora
        else gpt2()
    )
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(16, (16, 8))]
    arguments = transformers.TrainingArguments(
        tmp_path, max_steps=2, save_steps=2, remove_unused_columns=False, report_to=[], use_cpu=True
    )
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = Manager(ProcessGroupGloo(), lighthouse_addr=lighthouse.address(), handle_sigterm=False)
        try:
            wrapper = DistributedDataParallel(manager, model)
            trainable = [one for one in model.parameters() if one.requires_grad]
            optimizer = Optimizer(manager, torch.optim.AdamW(trainable, lr=0.01))
            scheduler = transformers.get_constant_schedule(optimizer)
            trainer = transformers.Trainer(
                wrapper, arguments, train_dataset=rows, optimizers=(optimizer, scheduler)
            )
            with pytest.warns(FutureWarning, match=r"torchft_plus\.integrations\.transformers\.Trainer"):
                trainer.train()
            assert manager.current_step() == 2
        finally:
            manager.shutdown()
    trainer.save_model(tmp_path / "final")
    assert all(key.startswith("module.") for key in wrapper.state_dict())
    for folder in (tmp_path / "final", tmp_path / "checkpoint-2"):
        loaded = (
            peft.PeftModel.from_pretrained(gpt2(), folder) if lora else type(model).from_pretrained(folder)
        )
        torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)
