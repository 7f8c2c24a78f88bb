"""The trait ``windows`` under TorchTitan. In the oracle, each group is a stock trainer with its own process group."""

import itertools
import os

from support.ports import free_port

from differential.jobs import STEPS, outer_loop, with_titan

# isort: split
from torchtitan.components.data import GrainDataLoader
from torchtitan.trainer import Trainer


def train(job):
    if job.is_stock:
        peers = outer_loop.Peers(job)
        form_groups(job, peers)
        Trainer.train = lambda trainer: train_in_windows(trainer, job.case, peers)
    with_titan.train(job)


def form_groups(job, peers):
    ranks = job.case.ranks
    [port] = peers.exchange(free_port(), [peers.group * ranks])
    os.environ.update(
        RANK=str(peers.rank),
        WORLD_SIZE=str(ranks),
        MASTER_PORT=str(port),
        TORCHELASTIC_USE_AGENT_STORE="False",
    )
    build = GrainDataLoader.__init__
    place = {"dp_world_size": job.case.world_size, "dp_rank": peers.own}
    GrainDataLoader.__init__ = lambda loader, config, **named: build(loader, config, **named | place)


def train_in_windows(trainer, case, peers):
    engine = trainer.engine
    [model] = engine.model_parts
    [inner] = engine.optim.optimizers
    [scheduler] = engine.optim.lr_schedulers
    engine.checkpointer.interval = 1

    def save(step):
        if peers.group == 0:
            engine.checkpointer.save(step, last_step=step == STEPS)

    parts = [[model]]
    if case.windows == "streaming":
        parts = [[model.tok_embeddings, model.layers], [model.norm, model.lm_head, model.tally]]
    fragments = [[one for module in part for one in module.parameters()] for part in parts]
    partners = range(peers.rank, case.world_size, case.ranks)
    loop = outer_loop.OuterLoop(case, peers, partners, fragments, inner, save)
    batches = list(itertools.islice(trainer.dataloader, STEPS))
    while (done := engine.num_completed_steps) < STEPS:
        scheduler.last_epoch = done - 1
        scheduler.step()
        trainer.metrics_processor.step_last_log = (
            done  # The log divides by the steps since, and steps are repeated.
        )
        trainer.train_step(trainer.microbatch_generator(batches[done:]))
        engine.num_completed_steps = loop.step_done(done + 1)
