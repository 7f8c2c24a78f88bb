"""Hugging Face's Trainer on a tiny Llama, with accumulation, clipping, a schedule and a loss that is weighted by tokens."""

import os
import tempfile

import same_result_data as data
import torch
import torch.distributed as dist
import torch.nn.functional as F
import transformers
from accelerate_on_cpus import shard_on_cpus
from torch import nn


class Classifier(nn.Module):
    """Accepts ``num_items_in_batch`` and ignores it, as BERT's heads do."""

    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(
            nn.Linear(data.LENGTH, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, data.WORDS)
        )

    def forward(self, input_ids, labels, **kwargs):
        return {"loss": F.cross_entropy(self.net(input_ids / data.WORDS), input_ids[:, 0])}


class Counter(transformers.TrainerCallback, transformers.trainer_callback.ExportableState):
    begun = ended = 0

    def on_step_begin(self, *args, **kwargs):
        self.begun += 1

    def on_step_end(self, *args, **kwargs):
        self.ended += 1

    def state(self):
        return {"args": {}, "attributes": {"begun": self.begun, "ended": self.ended}}


def make_model(options):
    torch.manual_seed(0)
    if options.get("model") == "classifier":
        return Classifier()
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    dropout = 0.2 * options.get("noise", 0)
    return transformers.LlamaForCausalLM(
        transformers.LlamaConfig(vocab_size=data.WORDS, attention_dropout=dropout, **sizes)
    )


def load_on_first_rank(model, folder):
    """Load the model as a recipe does under ``accelerate launch``. FSDP2 then takes the weights from the first rank."""
    with tempfile.TemporaryDirectory(dir=folder) as own:
        model.save_pretrained(own)
        # In a job, only rank 0 has written that folder.
        dist.broadcast_object_list(folders := [own])
        os.environ["ACCELERATE_USE_FSDP"] = "true"
        loaded = type(model).from_pretrained(folders[0])
        dist.barrier()
    assert transformers.modeling_utils.is_fsdp_enabled()
    return loaded


def make_qlora(folder):
    """Return 4-bit weights with adapters, which are just large enough for 8-bit optimizer state."""
    import peft

    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=data.WORDS, **sizes))
    config = transformers.BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    with tempfile.TemporaryDirectory(dir=folder) as own:
        base.config.save_pretrained(own)
        torch.save(base.state_dict(), f"{own}/pytorch_model.bin")
        base = type(base).from_pretrained(own, quantization_config=config, device_map={"": "cpu"})
    return peft.get_peft_model(base, peft.LoraConfig(r=64, target_modules=["v_proj"], task_type="CAUSAL_LM"))


def train(probe):
    options, kind = probe.options, probe.options.get("data", "map")
    if probe.is_stock:
        from transformers import Trainer
    else:
        from torchft_plus.integrations.transformers import Trainer

    class Subclass(Trainer):
        def get_train_dataloader(self):
            if kind not in ("buckets", "weighted"):
                return super().get_train_dataloader()
            return self.accelerator.prepare(loader)

        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            if options.get("loss") == "own mean":
                loss = F.cross_entropy(model(inputs["input_ids"]).logits[:, -1], inputs["input_ids"][:, 0])
            elif options.get("loss") == "own sum":
                loss = model(**inputs, num_items_in_batch=num_items_in_batch).loss
            elif options.get("loss") == "times world size":
                loss = model(**inputs, num_items_in_batch=num_items_in_batch).loss
                loss = loss * (dist.get_world_size() if dist.is_initialized() else 1)
            else:
                loss = super().compute_loss(model, inputs, return_outputs, num_items_in_batch)
            probe.in_batch()
            return loss

        def training_step(self, model, inputs, num_items_in_batch=None):
            inputs = inputs | {"input_ids": inputs["input_ids"].flip(1)}  # This must reach every batch.
            return super().training_step(model, inputs, num_items_in_batch)

    class Hooks(transformers.TrainerCallback):
        def on_train_begin(self, *args, **kwargs):
            if options.get("warm_up"):
                with trainer.manager.warm_up(model := trainer.model_wrapped.train()):
                    model(input_ids=data.EXAMPLE, labels=data.EXAMPLE).loss.backward()

        def on_epoch_begin(self, *args, **kwargs):
            if kind == "buckets":
                loader.batch_sampler.smallest += 1

        def on_substep_end(self, *args, **kwargs):
            torch.rand(3)

        def on_step_end(self, args, state, control, **kwargs):
            probe.after_step()
            control.should_save = state.global_step == options.get("save_at")

        def on_log(self, args, state, control, logs, **kwargs):
            losses[state.global_step] = logs.get("loss", losses.get(state.global_step))

    if options.get("fsdp"):
        shard_on_cpus()
    loader, counter, losses = data.make_loader(kind), Counter(), {}
    is_misestimated = options.get("misestimate") == "start" and os.environ["REPLICA_ID"] == "replica_1"
    is_misestimated |= options.get("misestimate") == "restart" and any(probe.folder.glob("fault-*"))
    sharding = {"version": 2} | dict.fromkeys(options.get("fsdp_keys", ()), True)
    arguments = transformers.TrainingArguments(
        str(probe.folder / "checkpoints"),
        use_cpu=True,
        per_device_train_batch_size=data.BATCH,
        gradient_accumulation_steps=options.get("accumulate", 2),
        learning_rate=0.01,
        adam_epsilon=1e-3,  # Otherwise rounding errors in gradients near zero become whole updates.
        warmup_steps=5,
        max_grad_norm=0.5,
        max_steps=34 if is_misestimated else 33,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
        include_num_input_tokens_seen="all",
        restore_callback_states_from_checkpoint=True,
        train_sampling_strategy=options.get("sampling", "random"),
        **({"optim": options["optim"]} if "optim" in options else {}),
        **{f"dataloader_{name}": value for name, value in data.workers(options).items()},
        accelerator_config=options.get("loading"),
        **({"fsdp": "full_shard auto_wrap", "fsdp_config": sharding} if options.get("fsdp") else {}),
    )
    model = make_qlora(probe.folder) if options.get("qlora") else make_model(options)
    if "cpu_ram_efficient_loading" in sharding:
        model = load_on_first_rank(model, probe.folder)
    split = {} if probe.is_stock or options.get("release") else {"split_turns": True}
    trainer = Subclass(model, arguments, train_dataset=loader.dataset, callbacks=[Hooks(), counter], **split)
    probe.training_begins(lambda: trainer.manager)
    trainer.train(options.get("resume") and f"{options['resume']}/checkpoint-{options['resume_at']}")
    [counter] = [one for one in trainer.callback_handler.callbacks if isinstance(one, Counter)]
    state = trainer.state
    probe.finish(
        trainer.model,
        last_losses=[losses[step] for step in (32, 33)],
        counts=[state.global_step, counter.begun, counter.ended, state.num_input_tokens_seen],
        gigaflops=state.total_flos / 1e9,
    )
