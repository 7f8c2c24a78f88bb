"""DeepSpeed's ZeRO under ``options["front"]``, with accumulation, clipping and a schedule. The result is the saved model."""

import os

import accelerate
import safetensors.torch
import same_result_data as data
import torch
import transformers
from accelerate_on_cpus import use_deepspeed_on_cpus
from torch import nn

EPOCHS = 3


def make_config(options):
    zero = {"stage": options["stage"], "reduce_bucket_size": 500}
    if options["stage"] == 3:
        zero |= {"stage3_param_persistence_threshold": 20, "stage3_gather_16bit_weights_on_model_save": True}
    config = {
        "train_batch_size": "auto",
        "train_micro_batch_size_per_gpu": "auto",
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 0.5,
        "bf16": {"enabled": False},
        "fp16": {"enabled": False, "loss_scale_window": 1000},
        "zero_optimization": zero | options.get("zero", {}),
    }
    if options.get("configured"):
        config["optimizer"] = {"type": "AdamW", "params": {"lr": 0.01, "eps": 1e-3, "torch_adam": True}}
        schedule = {"warmup_num_steps": 5, "warmup_max_lr": 0.01, "total_num_steps": "auto"}
        config["scheduler"] = {"type": "WarmupDecayLR", "params": schedule}
    return config


def make_model(options):
    """Some sizes are odd, so that the partitions need padding."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 9, "intermediate_size": 15, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = transformers.LlamaForCausalLM(
        transformers.LlamaConfig(vocab_size=data.WORDS, head_dim=4, **sizes)
    )
    model.model.layers[0].mlp.up_proj.requires_grad_(False)
    if options.get("lora"):
        import peft

        return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", r=3))
    return model


class Classifier(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(data.LENGTH, 7, bias=False), nn.BatchNorm1d(7), nn.Linear(7, data.WORDS))

    def forward(self, input_ids, labels):
        return {"loss": nn.functional.cross_entropy(super().forward(input_ids / data.WORDS), input_ids[:, 0])}


def with_trainer(probe, options):
    if probe.is_stock:
        from transformers import Trainer
    else:
        from torchft_plus.integrations.transformers import Trainer

    class Subclass(Trainer):
        def compute_loss(self, model, *args, **kwargs):
            loss = super().compute_loss(model, *args, **kwargs)
            if model.training:
                probe.in_batch()
            return loss

    class Hooks(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            probe.before_save(state.global_step)
            probe.after_step()

    arguments = transformers.TrainingArguments(
        str(probe.folder / "checkpoints"),
        deepspeed=make_config(options),
        per_device_train_batch_size=data.BATCH,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        adam_epsilon=1e-3,  # Otherwise rounding errors in gradients near zero become whole updates.
        warmup_steps=5,
        max_grad_norm=0.5,
        max_steps=options.get("steps", 26),
        logging_steps=1,
        eval_strategy="epoch",
        per_device_eval_batch_size=128,
        save_steps=10,
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    model = make_model(options)
    trainer = Subclass(
        model, arguments, train_dataset=data.Texts(), eval_dataset=data.Texts(), callbacks=[Hooks()]
    )
    probe.training_begins(lambda: trainer.manager)
    trainer.train(f"{options['resume']}/checkpoint-20" if "resume" in options else not probe.is_stock or None)
    trainer.save_model(probe.folder / "model")
    trainer.accelerator.wait_for_everyone()
    last = [row for row in trainer.state.log_history if "learning_rate" in row][-1]
    if options["stage"] == 0:
        last.setdefault("grad_norm", 0)  # DeepSpeed 0.19 reports none.
    return trainer.deepspeed, [last[name] for name in ("step", "loss", "grad_norm", "learning_rate")]


def with_accelerate(probe, options):
    settings = {
        "deepspeed_plugin": accelerate.DeepSpeedPlugin(hf_ds_config=make_config(options)),
        "dataloader_config": accelerate.DataLoaderConfiguration(use_seedable_sampler=True, data_seed=1),
    }
    if probe.is_stock:
        accelerator = accelerate.Accelerator(**settings)
    else:
        from torchft_plus.integrations.accelerate import Accelerator

        accelerator = Accelerator(**settings, batch=options.get("batch"))
    model = Classifier()
    if options.get("configured"):
        optimizer = accelerate.utils.DummyOptim(model.parameters())
        scheduler = accelerate.utils.DummyScheduler(optimizer, total_num_steps=120)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-3)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    model, optimizer, loader, scheduler = accelerator.prepare(
        model, optimizer, data.make_loader("map"), scheduler
    )
    probe.training_begins(lambda: accelerator.manager)
    if options.get("resume"):
        accelerator.load_state(options["resume"])
    if options.get("warm_up"):
        with accelerator.manager.warm_up(model):
            accelerator.backward(model(input_ids=data.EXAMPLE, labels=data.EXAMPLE)["loss"])

    def backward(batch):
        loss = model(**batch)["loss"]
        probe.in_batch()
        accelerator.backward(loss)

    def update():
        optimizer.step()
        scheduler.step()
        probe.after_step()
        if model.global_steps == 20:
            probe.before_save(20)
            accelerator.save_state(probe.folder / "checkpoints")
            own = {"note": "as requested"}
            model.save_checkpoint(probe.folder / "engine", client_state=own)
            own["note"] = "changed"

    is_flat = probe.is_stock or options.get("batch") != "constant"
    for _ in range(EPOCHS) if probe.is_stock else loader.epochs(EPOCHS):
        for batch in loader if is_flat else ():
            with accelerator.accumulate(model):
                backward(batch)
                if accelerator.sync_gradients:
                    update()
        for step in () if is_flat else loader.steps():
            for batch in step:
                backward(batch)
            update()
    accelerator.save_model(model, probe.folder / "model")
    accelerator.wait_for_everyone()
    numbers = [accelerator.clip_grad_norm_(model.parameters(), 0.5), optimizer.param_groups[0]["lr"]]
    accelerator.end_training()
    return model, numbers


def train(probe):
    use_deepspeed_on_cpus()
    engine, numbers = globals()[f"with_{probe.options['front']}"](probe, probe.options)
    if os.environ["RANK"] == "0":
        [file] = (probe.folder / "model").glob("*.safetensors")
        saved = {name: one.flatten().tolist() for name, one in safetensors.torch.load_file(file).items()}
        probe.finish(nn.Module(), numbers=[engine.global_steps, *numbers], **saved)
