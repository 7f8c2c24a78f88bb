"""The trait ``windows`` in a plain loop. A step is an inner step, which each rank takes by itself."""

import torch
from torch.utils.data import default_collate

from differential.jobs import BATCH, SAVE_EVERY, STEPS, WINDOW, outer_loop, recipe, with_plain
from differential.jobs.data import Samples


def train(job):
    recipe.init_process_group(job.case)
    job.report_start()
    (ported if job.is_ported else stock)(job, job.case)


def stock(job, case):
    done = 0
    model = with_plain.build(job, lambda: done)
    inner = recipe.make_optimizer(model)
    peers = outer_loop.Peers(job)
    loop = outer_loop.OuterLoop(
        case,
        peers,
        range(case.world_size),
        [fragment.parameters() for fragment in split(case, model)],
        inner,
        lambda step: with_plain.export(job, model, step, peers.own == 0),
    )
    while done < STEPS:
        take_step(case, model, inner, done, peers.own)
        done = loop.step_done(done + 1)


def ported(job, case):
    import torchft_plus as ft

    def done():
        return manager.current_step() * WINDOW + windows.inner_steps

    manager = ft.Manager()
    model = with_plain.build(job, done)
    inner = recipe.make_optimizer(model)
    fragments = split(case, model)
    outer = [outer_loop.make_outer_optimizer(case, fragment.parameters()) for fragment in fragments]
    if case.windows == "local_sgd":
        windows = ft.LocalSGD(manager, model, inner, WINDOW)
    elif case.windows == "diloco":
        windows = ft.DiLoCo(manager, fragments, inner, outer, WINDOW)
    else:
        options = {"fragment_sync_delay": outer_loop.DELAY, "fragment_update_alpha": outer_loop.ALPHA}
        windows = ft.DiLoCo(manager, fragments, inner, outer, 2 * WINDOW, **options)
    manager.load_checkpoint(job.folder / "checkpoints")
    try:
        with windows:
            while done() < STEPS:
                take_step(case, model, inner, done(), manager.data_rank())
                if done() % SAVE_EVERY == 0:
                    with manager.saving("export", last=done() == STEPS) as save, windows.global_parameters():
                        with_plain.export(job, model, done(), save.is_writer)
                    manager.save_checkpoint(job.folder / "checkpoints")
    except ft.GracefulExit:
        with_plain.export(job, model, manager.current_step() * WINDOW, manager.is_writer())
        raise
    manager.shutdown()


def split(case, model):
    if case.windows == "streaming":
        return [model.first, torch.nn.ModuleList([model.head, model.tally])]
    return [model]


def take_step(case, model, optimizer, done, rank):
    samples = Samples(STEPS * case.world_size * BATCH)
    first = (done * case.world_size + rank) * BATCH
    optimizer.zero_grad()
    recipe.backward(case, model, default_collate([samples[first + index] for index in range(BATCH)]))
    optimizer.step()
