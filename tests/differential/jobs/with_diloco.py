"""DiLoCo, in which a step is a sync. The stock job is the algorithm in plain torch."""

import torch
import torch.distributed as dist
from torch.utils.data import default_collate

from differential.jobs import BATCH, SAVE_EVERY, STEPS, recipe, with_plain
from differential.jobs.data import Samples

INNER_STEPS = 2


def train(job):
    recipe.init_process_group(job.case)
    job.report_start()
    (ported if job.is_ported else stock)(job, job.case)


def stock(job, case):
    done = 0
    model = with_plain.build(job, lambda: done)
    parameters, inner, outer = make_optimizers(model)
    while done < STEPS:
        shared = [one.detach().clone() for one in parameters]
        train_window(case, model, inner, done, dist.get_rank())
        with torch.no_grad():
            for parameter, before in zip(parameters, shared, strict=True):
                parameter.grad = (before - parameter) / dist.get_world_size()
                dist.all_reduce(parameter.grad)
                parameter.copy_(before)
        outer.step()
        done += 1
        model.step_ended(done)
        if done % SAVE_EVERY == 0:
            with_plain.export(job, model, done, dist.get_rank() == 0)


def ported(job, case):
    import torchft_plus as ft

    manager = ft.Manager()
    model = with_plain.build(job, manager.current_step)
    _, inner, outer = make_optimizers(model)
    diloco = ft.DiLoCo(manager, [model], inner, outer, sync_every=INNER_STEPS)
    manager.load_checkpoint(job.folder / "checkpoints")
    with diloco:
        while manager.current_step() < STEPS:
            train_window(case, model, inner, manager.current_step(), manager.data_rank())
            model.step_ended(manager.current_step())
            with_plain.save_if_due(job, manager, model)
    manager.shutdown()


def make_optimizers(model):
    """The inner optimizer has no state, which a restart would lose."""
    parameters = [one for one in model.parameters() if one.requires_grad]
    return parameters, torch.optim.SGD(parameters, 0.1), torch.optim.SGD(parameters, 0.7, momentum=0.5)


def train_window(case, model, optimizer, syncs_done, rank):
    shape = torch.Size([STEPS, case.world_size, INNER_STEPS, case.accumulate, BATCH])
    samples = Samples(shape.numel())
    for batches in torch.arange(len(samples)).view(shape)[syncs_done, rank].tolist():
        optimizer.zero_grad()
        for batch in batches:
            recipe.backward(case, model, default_collate([samples[index] for index in batch]))
        optimizer.step()
