"""A loop with Accelerate, ported as in docs/accelerate.md."""

import accelerate
import torch
from support.accelerate_on_cpus import shard_on_cpus, use_deepspeed_on_cpus

from differential.jobs import EPOCHS, SAVE_EVERY, guide, recipe
from differential.jobs.data import TrainingData, held_out
from differential.traits import ZERO


def prepare_device(job):
    """Return whether Accelerate must be told to use CPUs."""
    if job.on_cpu and job.case.parallel == "fsdp2":
        shard_on_cpus()
    if job.on_cpu and job.case.parallel in ZERO:
        use_deepspeed_on_cpus()
        return False
    return job.on_cpu


def deepspeed_config(case):
    zero = {"stage": int(case.parallel[-1]), "reduce_bucket_size": 500}
    if case.parallel == "zero3":
        zero |= {"stage3_param_persistence_threshold": 20, "stage3_gather_16bit_weights_on_model_save": True}
    if case.offload:
        zero["offload_optimizer"] = {"device": "cpu"}
    return {
        "zero_force_ds_cpu_optimizer": False,  # It would be compiled.
        "train_batch_size": "auto",
        "train_micro_batch_size_per_gpu": "auto",
        "gradient_accumulation_steps": case.accumulate,
        "gradient_clipping": recipe.MOST_NORM,
        "bf16": {"enabled": case.precision == "bf16"},
        "zero_optimization": zero,
    }


def make_accelerator(job, case):
    if job.is_ported:
        from torchft_plus.integrations.accelerate import Accelerator
    else:
        from accelerate import Accelerator

    settings = {"cpu": prepare_device(job), "gradient_accumulation_steps": case.accumulate}
    if case.parallel in ZERO:
        settings["deepspeed_plugin"] = accelerate.DeepSpeedPlugin(hf_ds_config=deepspeed_config(case))
    elif case.precision == "bf16":
        settings["mixed_precision"] = "bf16"
    if case.parallel == "fsdp2":
        settings["fsdp_plugin"] = accelerate.FullyShardedDataParallelPlugin(fsdp_version=2)
    if case.hook == "unfreeze":
        settings["kwargs_handlers"] = [accelerate.DistributedDataParallelKwargs(find_unused_parameters=True)]
    if case.variant == "adaptive":
        settings["step_scheduler_with_optimizer"] = False
    return Accelerator(**settings)


def train(job):
    job.report_start()
    case = job.case
    if case.variant.startswith("guide"):
        guide.train(job)
        return
    adapts = case.variant == "adaptive"
    accelerator = make_accelerator(job, case)
    own_count = 0

    def steps_done():
        return accelerator.completed_steps if job.is_ported else own_count

    data = TrainingData(job)
    inner = recipe.Classifier(job, steps_done)
    optimizer = recipe.make_optimizer(inner)
    scheduler = (recipe.make_plateau if adapts else recipe.make_scheduler)(optimizer)
    model, optimizer, loader, scheduler = accelerator.prepare(inner, optimizer, data.make_loader(), scheduler)
    if case.holds_scheduler:
        scheduler = job.spelled.SchedulerHolder(scheduler)
        accelerator.register_for_checkpointing(scheduler)
    saved = [int(path.name.rpartition("-")[2]) for path in job.output.glob("checkpoint-*")]
    if saved and case.asks_to_resume:
        accelerator.load_state(job.output / f"checkpoint-{max(saved)}")
    inner.training_begins()
    data.follow_curriculum(steps_done())
    if adapts and job.is_ported:
        with accelerator.manager.warm_up(model):
            accelerator.backward(model(**recipe.example())["loss"])

    @torch.no_grad()
    def evaluate():
        loss = inner.eval()(**torch.utils.data.default_collate(list(held_out())))["loss"]
        inner.train()
        return recipe.score_of_writer(loss, steps_done(), accelerator.manager if job.is_ported else None)

    def end_step():
        nonlocal own_count
        accelerator.clip_grad_norm_(model.parameters(), recipe.MOST_NORM)
        optimizer.step()
        if not adapts:
            scheduler.step()
        optimizer.zero_grad()
        own_count += 1
        inner.step_ended(steps_done())
        data.follow_curriculum(steps_done())
        if steps_done() % SAVE_EVERY == 0:
            accelerator.save_state(job.output / f"checkpoint-{steps_done()}")

    for _ in loader.epochs(EPOCHS) if job.is_ported else range(EPOCHS):
        if job.is_ported and case.batch == "constant":
            for step in loader.steps():
                for batch in step:
                    accelerator.backward(model(**batch)["loss"])
                end_step()
        else:
            for batch in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(**batch)["loss"])
                    if accelerator.sync_gradients:
                        end_step()
        if adapts:
            scheduler.step(evaluate())
    accelerator.save_model(model, job.output / "final")
    accelerator.end_training()
