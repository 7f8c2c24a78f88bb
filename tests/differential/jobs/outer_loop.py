"""The oracle of the trait ``windows``: DiLoCo in plain torch. Its processes exchange files.

It follows the rules in docs/reference/torchtitan-plugin.md.
"""

import contextlib
import os
import time

import torch

from differential.jobs import SAVE_EVERY, STEPS, STOP_IN_TIME, STOP_WITHOUT_TIME, WINDOW

DELAY = 1
ALPHA = 0.5
"""These two are for Streaming DiLoCo."""
LAST_SAVE_BEFORE_LOSS = 4 * SAVE_EVERY
"""All groups die a few steps after this inner step, which is within a window."""


def make_outer_optimizer(case, parameters):
    if case.windows == "local_sgd":
        return torch.optim.SGD(parameters, 1.0)
    return torch.optim.SGD(parameters, 0.7, momentum=0.9, nesterov=True)


class Peers:
    """The processes of the stock job."""

    def __init__(self, job):
        self.own = int(os.environ["RANK"])
        self.group, self.rank = divmod(self.own, job.case.ranks)
        self._folder = job.folder / "exchanged"
        self._folder.mkdir(exist_ok=True)
        self._calls = 0

    def exchange(self, value, senders):
        """Return the values of ``senders``. All processes make the same calls."""
        self._calls += 1
        unfinished = self._folder / str(self.own)
        torch.save(value, unfinished)
        unfinished.rename(self._folder / f"{self._calls}-{self.own}")
        files = [self._folder / f"{self._calls}-{sender}" for sender in senders]
        while not all(file.exists() for file in files):  # ``Launch`` has the deadline.
            time.sleep(0.02)
        return [torch.load(file) for file in files]


class OuterLoop:
    """A sync averages the processes ``partners``. ``save(step)`` writes the model as it is."""

    def __init__(self, case, peers, partners, fragments, inner, save):
        self._peers = peers
        self._partners = partners
        self._inner = inner
        self._save = save
        self._local = [[_shard(one) for one in fragment] for fragment in fragments]
        self._global = _copy(self._local)
        self._outer = [make_outer_optimizer(case, fragment) for fragment in self._global]
        self._delay = DELAY if case.windows == "streaming" else 0
        self._alpha = ALPHA if case.windows == "streaming" else 0.0
        self._stops = [STOP_IN_TIME + -STOP_IN_TIME % WINDOW, STOP_WITHOUT_TIME]
        self._has_synced = False
        self._is_lost = False

    def step_done(self, step):
        """Return the number of steps from which training continues."""
        turn = (step - 1) // WINDOW % len(self._local)
        if (step + self._delay) % WINDOW == 0:
            self._average(turn)
        if step % WINDOW == 0:
            self._outer[turn].step()
            for local, shared in zip(self._local[turn], self._global[turn], strict=True):
                local.copy_(self._alpha * local + (1 - self._alpha) * shared)
            self._has_synced = True
        if step in self._stops:
            self._stops.remove(step)
            self._load(self._global)
            self._save(step - step % WINDOW)
            return self._resume(step)
        if self._has_synced and (step % SAVE_EVERY == 0 or step == STEPS):
            with self._global_model():
                self._save(step)
        if step == LAST_SAVE_BEFORE_LOSS and not self._is_lost:
            self._is_lost = True
            return self._resume(step)
        return step

    def _average(self, turn):
        own = [shared - local for shared, local in zip(self._global[turn], self._local[turn], strict=True)]
        for shared, *parts in zip(
            self._global[turn], *self._peers.exchange(own, self._partners), strict=True
        ):
            shared.grad = torch.stack(parts).mean(0)

    def _resume(self, step):
        """All groups continue from the last sync's global model, with the inner optimizer of group 0."""
        self._load(self._global)
        own = [_shard(one) for state in self._inner.state.values() for one in state.values()]
        [of_writer] = self._peers.exchange(own, [self._peers.rank])
        for tensor, saved in zip(own, of_writer, strict=True):
            tensor.copy_(saved)
        self._has_synced = False
        return step - step % WINDOW

    @contextlib.contextmanager
    def _global_model(self):
        kept = _copy(self._local)
        self._load(self._global)
        yield
        self._load(kept)

    def _load(self, fragments):
        for own, other in zip(self._local, fragments, strict=True):
            for local, tensor in zip(own, other, strict=True):
                local.copy_(tensor)


def _shard(tensor):
    return tensor.detach().to_local() if hasattr(tensor, "to_local") else tensor.detach()


def _copy(fragments):
    return [[one.clone() for one in fragment] for fragment in fragments]
