"""The groups of one launch save into a folder that lies to each host in its own way. ``folder_lives`` plays several launches.

The groups are real Managers in threads, which take each step together. The caches count steps instead of seconds.
A request that hangs waits for its mount to recover. It times out instead, as on a soft mount, if the group could not go on
without it: the product then ends the process, which ``test_hung_writers`` shows.

The model looks only at the files, and has three rules:

    safety    the newest checkpoint stays, and so do as many as are to be kept
    progress  while any group can write, a due checkpoint is written within ``BOUND`` steps
    stop      if any group can write when all leave, the same script continues from the last step
"""

import errno
import os
import random
import signal
import threading
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial

import pytest
from support.checkpoint_jobs import Job, lone_job, manager_of, weights_of
from support.lying_storage import Mount, error_of, failing, mounted_by_thread, over_quota
from support.save_sweep import TIMEOUT
from support.seeding import FIRST_SEED

from lighthouse.common import exit_status
from lighthouse.common.ownership import OWN_FOLDER
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit
from torchft_plus.core.manager.job.checkpoints import Checkpoints
from torchft_plus.core.manager.job.exits.exits import Exits
from torchft_plus.core.manager.job.saves import backlog
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.process.patching import replaced
from torchft_plus.scripting.checkpoints import folder_save
from torchft_plus.scripting.checkpoints.script_checkpoints import checkpoints_of

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")]

GROUPS = 3
EVERY = 2
KEEP = 2
BOUND = GROUPS * (2 * EVERY + 3)
"""A writer may need two saves to notice its fault, and three steps to pass the role on."""
WORKS, FLAKY, FAILS, FULL, HANGS = CONDITIONS = ("works", "flaky", "fails", "full", "hangs")


class Host:
    """One group, with its thread and its mount."""

    def __init__(self, mount, rng):
        self.condition = WORKS
        self.job = None
        self._times_out = False
        self._rng = rng
        self._changed = threading.Condition()
        self._pool = ThreadPoolExecutor(1)
        self.submit = self._pool.submit
        self._trainer = self.submit(threading.current_thread).result()
        self._trainer.mount = mount
        self._trainer.host = self
        mount.fault = self._fault

    def change(self, condition):
        with self._changed:
            self.condition = condition
            self._changed.notify_all()

    @contextmanager
    def timing_out(self):
        """Within the block, the group waits for the requests that hang."""
        with replaced(self, _times_out=True):
            self.change(self.condition)
            yield

    def await_write(self):
        if (
            self.condition != HANGS
            and (write := checkpoints_of(self.job.manager)._writer._upload) is not None
        ):
            write.exception(100)

    def leave(self):
        with self.timing_out(), suppress(GracefulExit):
            self.job.train(self.job.manager.current_step() + 5)
        return self.job.manager.current_step()

    def close(self):
        self.change(WORKS)
        if self.job is not None:
            self.submit(self.job.manager.shutdown, wait=False).result(100)
        self._pool.shutdown()

    def _fault(self, name, paths):
        with self._changed:
            # The group would wait for the lock of its claim.
            if threading.current_thread() is not self._trainer and f"/{OWN_FOLDER}" not in paths[-1]:
                self._changed.wait_for(lambda: self.condition != HANGS or self._times_out)
        if self.condition == HANGS:
            raise error_of(errno.ETIMEDOUT, paths[-1])
        if self.condition == FAILS or (self.condition == FLAKY and self._rng.random() < 0.1):
            failing(name, paths)
        if self.condition == FULL:
            over_quota(name, paths)


class Run:
    """The launch, and the model."""

    def __init__(self, folder, stack, seed, cache_steps):
        self.log = [f"run_of({seed=}, {cache_steps=})"]
        self._folder = folder
        self._step = 0
        self._regular = []
        self.weights = {}
        """By step."""
        stack.enter_context(mounted_by_thread(folder))
        lighthouse = stack.enter_context(
            LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=GROUPS)
        )
        self._hosts = []
        for group in range(GROUPS):
            host = Host(
                Mount(lambda: self._step, cache_steps, revalidates=False), random.Random(seed + group)
            )
            stack.callback(host.close)
            self._hosts.append(host)
            host.job = host.submit(
                lambda at: Job(manager_of(lighthouse, at, timeout=TIMEOUT)), group
            ).result()
        self._on_all(lambda host: host.job.manager.load_checkpoint(folder))

    def change(self, *conditions):
        self.log.append(f"change{conditions}")
        for host, condition in zip(self._hosts, conditions, strict=True):
            host.change(condition)

    def train(self, steps):
        self.log.append(f"train({steps})")
        for _ in range(steps):
            self._take_step()

    def train_until_saved(self):
        self.log.append("train_until_saved()")
        began = self._step
        while max(self._saved(anywhere=True), default=0) <= began:
            assert self._step < began + BOUND, f"progress: nothing was saved after step {began}"
            self._take_step()

    def list_on_each_host(self):
        self._on_all(lambda _: os.listdir(self._folder))

    def stop(self):
        self.log.append("stop()")
        for host in self._hosts:
            job_of(host.job.manager).parts.get(Exits).on_signal(signal.SIGTERM)
        last = max(self._on_all(Host.leave))
        self.weights.setdefault(last, weights_of(self._hosts[0].job.net))
        self._check_safety()
        return last

    @property
    def can_write(self):
        return any(host.condition == WORKS for host in self._hosts)

    def _take_step(self):
        self._step += 1
        train = partial(
            Job.train, steps=self._step, folder=self._folder, every=EVERY, keep=KEEP, background=True
        )
        self.weights[self._step] = self._on_all(lambda host: train(host.job))[0]
        for host in self._hosts:
            host.await_write()
        self._check_safety()

    def _on_all(self, action):
        running = [host.submit(action, host) for host in self._hosts]
        assert not futures.wait(running, 60).not_done, "progress: a group is stalled"
        return [one.result() for one in running]

    def _saved(self, anywhere=False):
        files = self._folder.glob(f"{'**/' * anywhere}step-*/rank-0.safetensors")
        return sorted(int(file.parent.name.split("-")[1]) for file in files)

    def _check_safety(self):
        before = self._regular[-KEEP:]
        self._regular = self._saved()
        kept = self._regular[-len(before) :] if before else []
        assert len(kept) == len(before) and all(map(int.__ge__, kept, before)), (
            f"safety: the checkpoints {before} have become {self._regular}"
        )


@contextmanager
def run_of(folder, seed=0, cache_steps=0):
    """Yield a ``Run``, and stop it. A failure lists its calls."""
    log = []
    try:
        with ExitStack() as stack:
            run = Run(folder, stack, seed, cache_steps)
            log = run.log
            yield run
            can_write = run.can_write
            last = run.stop()
        with lone_job() as job:
            job.manager.load_checkpoint(folder)
            resumed = job.manager.current_step()
            assert resumed == last or not can_write, (
                f"stop: step {last} is lost, and step {resumed} is loaded"
            )
            assert not resumed or weights_of(job.net) == run.weights[resumed]
    except BaseException as error:
        error.add_note("\n".join(log))
        raise


@pytest.fixture(autouse=True)
def without_waits(monkeypatch):
    def await_background(checkpoints, stock=Checkpoints.await_background):
        host = getattr(threading.current_thread(), "host", None)
        with nullcontext() if host is None else host.timing_out():
            stock(checkpoints)

    endings = []
    monkeypatch.setattr(Checkpoints, "await_background", await_background)
    monkeypatch.setattr(backlog, "EARLIER_WRITE_S", 0)  # The model waits for each write that can end.
    monkeypatch.setattr(exit_status, "end_now", lambda *reason: endings.append(reason))
    yield
    assert not endings


@pytest.mark.parametrize("number", [0, 1, *(pytest.param(n, marks=pytest.mark.long) for n in range(2, 8))])
def test_lives_of_groups(tmp_path, number):
    seed = number + FIRST_SEED
    rng = random.Random(seed)
    with run_of(tmp_path, seed, cache_steps=20 * (number % 2)) as run:
        for _ in range(5):
            conditions = rng.choices(CONDITIONS, k=GROUPS)
            if rng.random() < 0.7:
                conditions[rng.randrange(GROUPS)] = WORKS
            run.change(*conditions)
            if run.can_write and rng.random() < 0.7:
                run.train_until_saved()
            run.train(rng.randint(1, 3))


def test_a_group_whose_cache_hides_the_newest_checkpoint_saves_on_leaving(tmp_path):
    with run_of(tmp_path, cache_steps=20) as run:
        run.train(3)
        run.list_on_each_host()
        run.train(2)
        run.change(FAILS, FAILS, WORKS)


def play_a_troubled_run(folder):
    with run_of(folder, cache_steps=20) as run:
        run.train(4)
        run.change(FULL, FULL, FULL)
        run.train(2)
        for healthy in (1, 0):  # Whichever group is the writer, it hangs at least once.
            run.change(*(WORKS if group == healthy else HANGS for group in range(GROUPS)))
            run.train_until_saved()
            run.train(2)
        run.change(FULL, FAILS, WORKS)
        run.train(1)


def test_the_run_that_shows_the_planted_bugs(tmp_path):
    play_a_troubled_run(tmp_path)


def _skip_without_telling(checkpoints, call, skip=Checkpoints._skip):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(checkpoints._role, "save_failed", lambda *_, **__: None)
        return skip(checkpoints, call)


def _mark_as_written(checkpoints, call, state, mark=Checkpoints._mark):
    mark(checkpoints, call, "written" if state == "failed" else state)


def _prune_then_save(folder, contents, exchange, is_shared, save=folder_save.save):
    listing = folder.listing()
    for head in sorted(listing, key=lambda head: head.order)[-KEEP:-1]:
        folder.remove(head, listing[head], by=folder.path(max(listing, key=lambda head: head.order)))
    save(folder, contents, exchange, is_shared)


BUGS = {
    "pruning does not wait for the new checkpoint": (folder_save, "save", _prune_then_save, "safety"),
    "a writer that skips keeps its role": (Checkpoints, "_skip", _skip_without_telling, "progress"),
    "nobody takes over a failed save on leaving": (Checkpoints, "_mark", _mark_as_written, "stop"),
}


@pytest.mark.parametrize("name", BUGS)
def test_the_model_of_groups_notices_a_planted_bug(tmp_path, monkeypatch, name):
    *replacement, rule = BUGS[name]
    monkeypatch.setattr(*replacement)
    with pytest.raises(AssertionError, match=f"^{rule}: "):
        play_a_troubled_run(tmp_path)
