"""TRL's SFTTrainer fine-tunes a pretrained GPT-2 on a packed stream of text, without dropout.

To fit two cores, only the first ``LAYERS`` layers are kept, and the embeddings are frozen.
"""

import json
import os

import datasets
import transformers
import trl

LAYERS, LENGTH, STEPS = 2, 96, 60


def train(probe):
    class Hooks(transformers.TrainerCallback):
        def on_step_end(self, *args, **kwargs):
            probe.after_step()

        def on_log(self, args, state, control, logs, **kwargs):
            if "loss" in logs and os.environ["RANK"] == "0":
                with (probe.folder / "losses.jsonl").open("a") as file:
                    file.write(json.dumps({"step": state.global_step, "loss": logs["loss"]}) + "\n")

    kind = trl.SFTTrainer
    if not probe.is_stock:
        from torchft_plus.integrations.transformers import FaultTolerantMixin

        class SFTTrainer(FaultTolerantMixin, trl.SFTTrainer):
            pass

        kind = SFTTrainer
    options = probe.options
    model = transformers.AutoModelForCausalLM.from_pretrained(
        options["model"], n_layer=LAYERS, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0
    )
    model.transformer.wte.requires_grad_(False)
    model.transformer.wpe.requires_grad_(False)
    model.transformer.h[0].register_forward_hook(lambda *_: probe.in_batch())
    stream = datasets.load_dataset("json", data_files=options["texts"], split="train", streaming=True)
    arguments = trl.SFTConfig(
        str(probe.folder / "model"),
        use_cpu=True,
        bf16=False,
        activation_checkpointing=False,
        packing=True,
        packing_strategy="wrapped",
        max_length=LENGTH,
        per_device_train_batch_size=1,
        learning_rate=3e-4,
        warmup_steps=5,
        max_steps=STEPS,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
    )
    tokenizer = transformers.AutoTokenizer.from_pretrained(options["model"])
    trainer = kind(model, arguments, train_dataset=stream, processing_class=tokenizer, callbacks=[Hooks()])
    probe.training_begins(lambda: trainer.manager)
    trainer.train()
    trainer.save_model()
    probe.finish(model.transformer.ln_f)
