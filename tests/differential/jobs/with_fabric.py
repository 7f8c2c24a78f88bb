"""A loop with Fabric, ported as in docs/lightning.md."""

import os

import lightning
from lightning.fabric.strategies import DDPStrategy

from differential.jobs import EPOCHS, SAVE_EVERY, recipe
from differential.jobs.data import TrainingData


def train(job):
    job.report_start()
    case = job.case
    if job.is_ported:
        from torchft_plus.integrations.fabric import FaultTolerantStrategy

        strategy = FaultTolerantStrategy(accumulate=case.accumulate)
    else:
        strategy = DDPStrategy(find_unused_parameters=case.hook == "unfreeze")
    fabric = lightning.Fabric(
        accelerator=case.device,
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=strategy,
        precision="bf16-mixed" if case.precision == "bf16" else None,
    )
    fabric.launch(loop, job, case)


def loop(fabric, job, case):
    fabric.seed_everything(3)
    own_count = 0

    def steps_done():
        return fabric.strategy.completed_steps if job.is_ported else own_count

    data = TrainingData(job)
    inner = recipe.Classifier(job, steps_done)
    model, optimizer = fabric.setup(inner, recipe.make_optimizer(inner))
    scheduler = recipe.make_scheduler(optimizer)
    loader = fabric.setup_dataloaders(data.make_loader())
    state = {"state_dict": model, "optimizer": optimizer, "scheduler": scheduler}
    saved = [int(path.stem.rpartition("-")[2]) for path in job.output.glob("step-*.ckpt")]
    if saved and case.asks_to_resume:
        fabric.load(job.output / f"step-{max(saved)}.ckpt", state)
    inner.training_begins()
    data.follow_curriculum(steps_done())

    def backward(batch):
        fabric.backward(model(**batch)["loss"] / case.accumulate)

    def end_step():
        nonlocal own_count
        fabric.clip_gradients(model, optimizer, max_norm=recipe.MOST_NORM)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        own_count += 1
        inner.step_ended(steps_done())
        data.follow_curriculum(steps_done())
        if steps_done() % SAVE_EVERY == 0:
            fabric.save(job.output / f"step-{steps_done()}.ckpt", state)

    for _ in loader.epochs(EPOCHS) if job.is_ported else range(EPOCHS):
        if job.is_ported and case.batch == "constant":
            for step in loader.steps():
                for batch in step:
                    backward(batch)
                end_step()
        else:
            for count, batch in enumerate(loader, 1):
                ends_step = loader.ends_step if job.is_ported else count % case.accumulate == 0
                with fabric.no_backward_sync(model, enabled=not ends_step):
                    backward(batch)
                if ends_step:
                    end_step()
