"""Hugging Face's Trainer."""

import contract_recipe as recipe
import safetensors.torch


def train(probe):
    import transformers

    from torchft_plus.integrations.transformers import Trainer

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            control.should_training_stop |= probe.asks_to_stop()
            if not control.should_save:
                probe.step_ended()

        def on_prediction_step(self, *args, **kwargs):
            probe.point("evaluation batch")

        def on_evaluate(self, args, state, *rest, **kwargs):
            probe.note("evaluated", step=state.global_step)

        def on_epoch_end(self, args, state, *rest, **kwargs):
            probe.note("epoch ended", step=state.global_step)

        def on_save(self, *args, **kwargs):
            probe.step_ended()

    class Counter(transformers.TrainerCallback, transformers.trainer_callback.ExportableState):
        steps = 0

        def on_step_end(self, *args, **kwargs):
            self.steps += 1

        def on_train_end(self, *args, **kwargs):
            probe.note("counted", steps=self.steps)

        def state(self):
            return {"args": {}, "attributes": {"steps": self.steps}}

    class Evaluating(Trainer):
        def evaluation_loop(self, *args, **kwargs):
            output = super().evaluation_loop(*args, **kwargs)
            output.metrics["eval_score"] = probe.evaluate()
            return output

        def _load_optimizer_and_scheduler(self, checkpoint):
            probe.point("load")
            super()._load_optimizer_and_scheduler(checkpoint)

    probe.point("script")
    best = {"eval_strategy": "steps", "eval_steps": recipe.SAVE_EVERY}
    best |= {"load_best_model_at_end": True, "metric_for_best_model": "score"}
    batches = probe.options.get("evaluation_batches", 0)
    arguments = transformers.TrainingArguments(
        probe.save_to,
        use_cpu=True,
        per_device_train_batch_size=recipe.BATCH,
        num_train_epochs=recipe.EPOCHS,
        train_sampling_strategy="sequential",
        lr_scheduler_type="reduce_lr_on_plateau" if batches else "constant",
        max_grad_norm=0.0,
        save_strategy=probe.options.get("save_strategy", "steps"),
        save_steps=recipe.SAVE_EVERY,
        save_total_limit=recipe.KEEP,
        disable_tqdm=True,
        logging_steps=1 if probe.options.get("curve") else 500,
        **(best if probe.options.get("best") else {}),
    )
    model, data = recipe.Regressor(), recipe.make_loader(probe.groups * probe.ranks).dataset
    rows = [{"x": x, "labels": labels} for x, labels in data]
    trainer = (Evaluating if probe.options.get("best") else Trainer)(
        model,
        arguments,
        train_dataset=rows,
        eval_dataset=rows[:4] * (2 * probe.ranks * batches or 1) if probe.options.get("best") else None,
        optimizers=(recipe.make_optimizer(model), None),
        callbacks=[Steps(), *[Counter()] * bool(probe.options.get("counter"))],
    )
    if probe.options.get("scaler"):
        recipe.give_scaler(trainer.accelerator)
    probe.training_begins(trainer.manager)
    probe.hand_over("before", trainer.is_world_process_zero, trainer.accelerator.wait_for_everyone)
    probe.point("train")
    trainer.train(resume_from_checkpoint=probe.options.get("named", {"path": True})["path"])
    probe.note("trained")
    if probe.options.get("scaler"):
        probe.note("scale", scale=trainer.accelerator.scaler.get_scale())
    probe.note("curve", steps=[row["step"] for row in trainer.state.log_history if "loss" in row])
    probe.note("best", step=trainer.state.best_global_step)
    probe.note("scheduler", steps=trainer.lr_scheduler.last_epoch)
    probe.point("trained")
    if trainer.is_world_process_zero() or not probe.options.get("saves_on_main_only"):
        trainer.save_model(f"{probe.save_to}/final")
    probe.hand_over("after", trainer.is_world_process_zero, trainer.accelerator.wait_for_everyone)
    probe.own_code(trainer.is_world_process_zero())


def checkpoints(output):
    return {int(path.name.rpartition("-")[2]): path for path in output.glob("checkpoint-*")}


def final_weights(output):
    return safetensors.torch.load_file(output / "final/model.safetensors")


def logged_steps(run, output):
    """Return the steps of the curve that the restarted group holds."""
    return next(row["steps"] for row in run.rows("curve") if row["restarted"])


def best_weights(run, output):
    return final_weights(output)


def expected_weights(job):
    return recipe.plain_torch()
