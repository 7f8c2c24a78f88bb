"""A small job for the tests of checkpoints, in threads of the test's process, and plain torch as its oracle."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import torch

from lighthouse.server.threaded import LighthouseServer
from support.small_loops import net
from torchft_plus import Manager, ProcessGroupGloo, prepare


def loss_of(model, step):
    return model(torch.arange(8.0).view(2, 4).add(step).sin()).square().mean()


def weights_of(model):
    return [one.tolist() for one in model.parameters()]


def plain_weights(steps):
    model = net()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(model, step).backward()
        optimizer.step()
        scheduler.step()
    return weights_of(model)


class Job:
    """One rank. All ranks and groups train on the same batches, so they compute what ``plain_weights`` does."""

    def __init__(self, manager):
        self.manager, self.net = manager, net()
        self.model, self.optimizer = prepare(
            manager, self.net, torch.optim.AdamW(self.net.parameters(), 0.01)
        )
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)

    def train(self, steps, folder=None, every=2, keep=2, **options):
        while (step := self.manager.current_step()) < steps:
            self.optimizer.zero_grad()
            loss_of(self.model, step).backward()
            self.optimizer.step()
            self.scheduler.step()
            if folder is not None and self.manager.current_step() % every == 0:
                self.manager.save_checkpoint(folder, keep=keep, **options)
        return weights_of(self.net)


def manager_of(lighthouse, group=0, rank=0, ranks=1, **options):
    return Manager(
        ProcessGroupGloo(),
        lighthouse_addr=lighthouse.address(),
        replica_id=f"replica_{group}",
        rank=rank,
        world_size=ranks,
        handle_sigterm=False,
        **options,
    )


@contextmanager
def lone_manager():
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = manager_of(lighthouse)
        try:
            yield manager
        finally:
            manager.shutdown()


@contextmanager
def lone_job():
    with lone_manager() as manager:
        yield Job(manager)


def run_all(script, groups=1, ranks=1, **options):
    """Run ``script(job)`` and ``shutdown`` on threads named "GROUP.RANK". Return the result or exception of each."""
    stores = [torch.distributed.TCPStore("127.0.0.1", 0, is_master=True) for _ in range(groups)]

    def run(group, rank):
        threading.current_thread().name = f"{group}.{rank}"
        store = {"store_addr": "127.0.0.1", "store_port": stores[group].port}
        manager = manager_of(lighthouse, group, rank, ranks, **store)
        try:
            try:
                return script(Job(manager))
            finally:
                manager.shutdown()
        except Exception as error:  # noqa: BLE001 - the test compares it
            return error

    with (
        LighthouseServer(
            bind="127.0.0.1:0", min_replicas=1, expected_replicas=groups, **options
        ) as lighthouse,
        ThreadPoolExecutor(groups * ranks) as pool,
    ):
        futures = [pool.submit(run, group, rank) for group in range(groups) for rank in range(ranks)]
        return [future.result(100) for future in futures]


def steps_in(folder):
    """Return the steps of a local folder's checkpoints, complete or not."""
    return sorted(int(path.name.split("-")[1]) for path in folder.glob("step-*"))


def flip_bit(path, place=-5):
    data = bytearray(path.read_bytes())
    data[place] ^= 1
    path.write_bytes(data)
