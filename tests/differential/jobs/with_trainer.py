"""Hugging Face's Trainer. Under ``--patch-trainers`` the stock script runs."""

import peft
import transformers

from differential.jobs import BATCH, SAVE_EVERY, STEPS, recipe, with_accelerate
from differential.jobs.data import TrainingData, held_out
from differential.traits import ZERO


def make_arguments(job, case):
    settings = {}
    if case.parallel == "fsdp2":
        settings |= {"fsdp": True}
    if case.parallel in ZERO:
        settings |= {"deepspeed": with_accelerate.deepspeed_config(case)}
    if case.best_model:
        settings |= {"eval_strategy": "steps", "eval_steps": SAVE_EVERY, "load_best_model_at_end": True}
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
        max_steps=STEPS,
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

    case = job.case
    arguments = make_arguments(job, case)
    job.report_start()
    model = inner = recipe.Classifier(job, lambda: trainer.state.global_step, adapter=None)
    if case.lora:
        model = peft.get_peft_model(
            inner,
            peft.LoraConfig(r=2, lora_alpha=2, target_modules=["first", "head"], modules_to_save=["tally"]),
        )
    data = TrainingData(job)
    kind = type("WithPenalty", (job.spelled.TrainerPenalty, Trainer), {}) if case.penalty else Trainer
    trainer = kind(
        model, arguments, train_dataset=data.make_dataset(), eval_dataset=held_out(), callbacks=[Hooks()]
    )
    trainer.train(transformers.trainer_utils.get_last_checkpoint(job.output) if case.asks_to_resume else None)
    trainer.save_model(str(job.output / "final"))
