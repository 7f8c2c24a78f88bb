"""Hugging Face's Trainer. Under ``--patch-trainers`` the stock script runs."""

import os

import peft
import transformers

from differential.jobs import BATCH, IGNORED, SAVE_EVERY, STEPS, recipe, with_accelerate
from differential.jobs.data import TrainingData, held_out
from differential.traits import ZERO


class Counts(transformers.TrainerCallback, transformers.trainer_callback.ExportableState):
    """A donor has run ``on_step_begin`` when a restarted group asks for its state, and that group runs it too."""

    begun = 0

    def on_step_begin(self, *args, **_):
        self.begun += 1

    def on_step_end(self, args, state, control, model, **_):
        model.temperature = 1 + self.begun / STEPS + state.num_input_tokens_seen / 5000

    def state(self):
        return {"args": {}, "attributes": {"begun": self.begun}}


class SharesTokens(recipe.Classifier):
    """Like a language model, it divides by the labels of all batches of the step, which Trainer counts."""

    def forward(self, ids, inputs, labels, num_items_in_batch=None, **_):
        loss = super().forward(ids, inputs, labels)["loss"]
        if num_items_in_batch is None:
            return {"loss": loss}
        return {"loss": loss * (labels != IGNORED).sum() / num_items_in_batch}


def make_arguments(job, case):
    settings = {}
    if case.parallel == "fsdp2":
        settings |= {"fsdp": True}
    if case.parallel in ZERO:
        settings |= {"deepspeed": with_accelerate.deepspeed_config(case)}
    if case.best_model:
        settings |= {"eval_strategy": "steps", "eval_steps": SAVE_EVERY, "load_best_model_at_end": True}
    if case.variant == "adaptive":
        settings |= {"eval_strategy": "steps", "eval_steps": SAVE_EVERY, "metric_for_best_model": "loss"}
        settings |= {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": recipe.PLATEAU}
    if case.variant == "counts":
        settings |= {"include_num_input_tokens_seen": "all", "restore_callback_states_from_checkpoint": True}
    return transformers.TrainingArguments(
        str(job.output),
        use_cpu=with_accelerate.prepare_device(job),
        bf16=case.precision == "bf16",
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=case.accumulate,
        dataloader_num_workers=case.workers,
        learning_rate=2 * recipe.RATE,
        adam_epsilon=recipe.EPSILON,
        max_grad_norm=recipe.MOST_NORM,
        max_steps=STEPS + (os.environ.get("REPLICA_ID", "") == os.environ.get("MISCOUNTS_STEPS")),
        save_steps=SAVE_EVERY,
        label_names=["labels"],
        disable_tqdm=True,
        **settings,
    )


def train(job):
    if job.is_ported:
        from torchft_plus.integrations.transformers import Trainer
    else:
        from transformers import Trainer

    class Hooks(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            inner.training_begins()
            data.follow_curriculum(state.global_step)

        def on_step_end(self, args, state, control, **_):
            inner.step_ended(state.global_step)
            data.follow_curriculum(state.global_step)

        def on_evaluate(self, args, state, control, metrics, **_):
            metrics["eval_loss"] = recipe.score(metrics["eval_loss"], state.global_step)

    class Adapts(transformers.TrainerCallback):
        def on_train_begin(self, *args, **_):
            if job.is_ported:
                with trainer.manager.warm_up(wrapped := trainer.model_wrapped.train()):
                    wrapped(**recipe.example())["loss"].backward()

    class Adaptive(Trainer):
        def get_train_dataloader(self):
            return self.accelerator.prepare(data.make_loader())

        def evaluate(self, *args, **kwargs):
            loss = super().evaluate(*args, **kwargs)["eval_loss"]
            manager = self.manager if job.is_ported else None
            return {"eval_loss": recipe.score_of_writer(loss, self.state.global_step, manager)}

    case = job.case
    arguments = make_arguments(job, case)
    job.report_start()
    classifier = SharesTokens if case.masked else recipe.Classifier
    model = inner = classifier(job, lambda: trainer.state.global_step, adapter=None)
    if case.lora:
        model = peft.get_peft_model(
            inner,
            peft.LoraConfig(r=2, lora_alpha=2, target_modules=["first", "head"], modules_to_save=["tally"]),
        )
    data = TrainingData(job)
    kind = type("WithPenalty", (job.spelled.TrainerPenalty, Trainer), {}) if case.penalty else Trainer
    callbacks = [Hooks()]
    if case.variant == "adaptive":
        kind = Adaptive
        callbacks.append(Adapts())
    if case.variant == "counts":
        model.main_input_name = "inputs"
        callbacks.append(Counts())
    trainer = kind(
        model, arguments, train_dataset=data.make_dataset(), eval_dataset=held_out(), callbacks=callbacks
    )
    trainer.train(transformers.trainer_utils.get_last_checkpoint(job.output) if case.asks_to_resume else None)
    trainer.save_model(str(job.output / "final"))
