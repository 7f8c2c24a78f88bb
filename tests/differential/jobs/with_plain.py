"""A loop with torch's DDP or FSDP2, ported as in docs/pytorch.md."""

import contextlib
import functools

import torch
import torch.distributed as dist
from torch.utils.data import DistributedSampler

from differential.jobs import EPOCHS, SAVE_EVERY, STEPS, recipe
from differential.jobs.data import TrainingData


def train(job):
    recipe.init_process_group(job.case)
    job.report_start()
    (ported if job.is_ported else stock)(job, job.case)


def stock(job, case):
    done = 0
    model = inner = build(job, lambda: done)
    if case.parallel == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(
            inner, find_unused_parameters=case.hook == "unfreeze"
        )
    optimizer = recipe.make_optimizer(model)
    scheduler = recipe.make_scheduler(optimizer)
    if case.holds_scheduler:
        scheduler = job.spelled.SchedulerHolder(scheduler)
    scaler = make_scaler(case)
    data = TrainingData(job)
    loader = data.make_loader(dist.get_rank(), dist.get_world_size(), DistributedSampler)
    inner.training_begins()
    for epoch in range(EPOCHS):
        if case.has(data="map", sets_epoch=True):
            job.spelled.SamplerEpochs(loader).begin(epoch)
        elif case.data == "map" and case.variant != "adaptive":
            loader.sampler.set_epoch(epoch)
        elif case.shuffle_buffer or case.sets_epoch:
            loader.dataset.set_epoch(epoch)
        for count, batch in enumerate(loader, 1):
            ends_step = count % case.accumulate == 0
            with contextlib.nullcontext() if ends_step or model is inner else model.no_sync():
                recipe.backward(case, model, batch, scaler)
            if ends_step:
                update(inner, optimizer, scheduler, scaler)
                done += 1
                inner.step_ended(done)
                data.follow_curriculum(done)
                if done % SAVE_EVERY == 0:
                    export(job, inner, done, dist.get_rank() == 0, scaler)


def ported(job, case):
    import torchft_plus as ft

    manager = ft.Manager()
    inner = build(job, manager.current_step)
    optimizer = recipe.make_optimizer(inner)
    scheduler = recipe.make_scheduler(optimizer)
    data = TrainingData(job)
    loader = functools.partial(data.make_loader, make_sampler=DistributedSampler)
    # ``prepare`` splits only torch's own loader and sampler.
    if case.data == "map" and case.reader != "torchdata" and case.variant != "adaptive":
        loader = loader(dist.get_rank(), dist.get_world_size())
    model, optimizer, loader = ft.prepare(manager, inner, optimizer, loader, accumulate=case.accumulate)
    if case.holds_scheduler:
        scheduler = job.spelled.SchedulerHolder(ft.prepare(manager, scheduler))
        manager.state.register_values("best", scheduler.state_dict, scheduler.load_state_dict)
    if scaler := make_scaler(case):
        ft.prepare(manager, scaler)
    if case.asks_to_resume:
        manager.load_checkpoint(job.folder / "checkpoints")
    inner.training_begins()
    data.follow_curriculum(manager.current_step())

    def end_step():
        update(inner, optimizer, scheduler if manager.committed else None, scaler)
        inner.step_ended(manager.current_step())
        data.follow_curriculum(manager.current_step())
        save_if_due(job, manager, inner, scaler)

    for epoch in loader.epochs(EPOCHS):
        if case.has(data="map", sets_epoch=True):
            job.spelled.SamplerEpochs(loader).begin(epoch)
        if case.batch == "constant":
            for step in loader.steps():
                for batch in step:
                    recipe.backward(case, model, batch, scaler)
                end_step()
        else:
            for batch in loader:
                ends_step = loader.ends_step
                with contextlib.nullcontext() if ends_step else model.no_sync():
                    recipe.backward(case, model, batch, scaler)
                if ends_step:
                    end_step()
    manager.shutdown()


def build(job, steps_done):
    model = recipe.Classifier(job, steps_done).to(job.case.device)
    if job.case.parallel == "fsdp2":
        recipe.shard(job.case, model, dist.init_device_mesh(job.case.device, (dist.get_world_size(),)))
    return model


def make_scaler(case):
    return torch.amp.GradScaler("cpu", 2.0**10, growth_interval=5) if case.variant == "adaptive" else None


def update(model, optimizer, scheduler, scaler=None):
    if scaler:
        scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), recipe.MOST_NORM)
    if scaler:
        scaler.step(optimizer)
        scaler.update()
    else:
        optimizer.step()
    optimizer.zero_grad()
    if scheduler:
        scheduler.step()


def save_if_due(job, manager, model, scaler=None):
    step = manager.current_step()
    if step % SAVE_EVERY == 0:
        with manager.saving("export", last=step == STEPS) as save:
            export(job, model, step, save.is_writer, scaler)
        manager.save_checkpoint(job.folder / "checkpoints")


def export(job, model, step, writes, scaler=None):
    weights = {name: getattr(one, "full_tensor", one.clone)() for name, one in model.state_dict().items()}
    if scaler:
        weights["scale"] = torch.tensor(scaler.get_scale())
    if writes:
        torch.save(weights, job.output / f"model-{step}.pt")
