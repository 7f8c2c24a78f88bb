"""``stock_script.py FRAMEWORK FILE``: a small training in fp16 that knows nothing of us. The final weights go to FILE."""

import os
import sys

import torch
from torch import nn

STEPS = 120
HAS_GPU = torch.cuda.is_available()


def with_trainer(tokens: torch.Tensor, file: str) -> None:
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    sizes = {"vocab_size": 256, "n_positions": 64, "n_embd": 128, "n_layer": 2, "n_head": 4}
    model = GPT2LMHeadModel(GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))
    arguments = TrainingArguments(
        f"{file}.out",
        max_steps=STEPS,
        learning_rate=1e-3,
        per_device_train_batch_size=4,
        fp16=HAS_GPU,
        use_cpu=not HAS_GPU,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=[{"input_ids": row, "labels": row} for row in tokens])
    trainer.train()
    if trainer.is_world_process_zero():
        torch.save(model.state_dict(), file)


def with_lightning(tokens: torch.Tensor, file: str) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.Sequential(
                nn.Embedding(256, 256), nn.Linear(256, 256), nn.GELU(), nn.Linear(256, 256)
            )

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            return nn.functional.cross_entropy(self.layers(batch[:, :-1]).transpose(1, 2), batch[:, 1:])

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), lr=1e-3, fused=HAS_GPU)

    model = Module()
    trainer = lightning.Trainer(
        max_steps=STEPS,
        precision="16-mixed" if HAS_GPU else "32-true",
        devices=1,
        num_nodes=int(os.environ["WORLD_SIZE"]),
        strategy="ddp",
        default_root_dir=f"{file}.out",
        enable_progress_bar=False,
        logger=False,
        enable_checkpointing=False,
    )
    trainer.fit(model, torch.utils.data.DataLoader(tokens, batch_size=4))
    if trainer.is_global_zero:
        torch.save(model.state_dict(), file)


if __name__ == "__main__":
    torch.manual_seed(0)
    {"trainer": with_trainer, "lightning": with_lightning}[sys.argv[1]](
        torch.randint(256, (1600, 64)), sys.argv[2]
    )
