"""A plain loop, whose port passes ``prepare`` either a ``DataLoader`` or a function that builds one."""

import contextlib

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from transparency import recording
from transparency.recording import ACCUMULATE, BATCH, EPOCHS, RECORDER


def train(case, is_ported):
    def make_loader(rank, world_size):
        RECORDER.note_build(rank, world_size)
        if case.data == "stream":
            return DataLoader(recording.Stream(rank, world_size), **options)
        return DataLoader(dataset, sampler=recording.Sampler(rank, world_size), **options)

    dist.init_process_group("gloo")
    model = recording.Model()
    optimizer = recording.make_optimizer(model)
    dataset = recording.Dataset()
    options = {"batch_size": BATCH, "collate_fn": recording.Collator(), "num_workers": case.workers}
    if case.front_end == "plain":
        data = DataLoader(dataset, sampler=DistributedSampler(dataset), **options)
    else:
        data = make_loader if is_ported else make_loader(dist.get_rank(), dist.get_world_size())
    (ported_loop if is_ported else stock_loop)(model, optimizer, data, dataset)


def stock_loop(model, optimizer, loader, dataset):
    model = DistributedDataParallel(model)
    for epoch in range(EPOCHS):
        (loader.sampler if loader.dataset is dataset else loader.dataset).set_epoch(epoch)
        dataset.stage = epoch
        for done, batch in enumerate(loader, 1):
            with model.no_sync() if done % ACCUMULATE else contextlib.nullcontext():
                model(**batch)["loss"].backward()
            if done % ACCUMULATE == 0:
                optimizer.step()
                optimizer.zero_grad()


def ported_loop(model, optimizer, data, dataset):
    import torchft_plus as ft

    manager = ft.Manager()
    model, optimizer, loader = ft.prepare(
        manager, model, optimizer, data, accumulate=ACCUMULATE, batch="constant"
    )
    for epoch in loader.epochs(EPOCHS):
        dataset.stage = epoch
        for step in loader.steps():
            for batch in step:
                model(**batch)["loss"].backward()
            optimizer.step()
    manager.shutdown()
