"""``save_checkpoint`` survives a death or a full disk at each of its file operations. See ``save_sweep``."""

import io
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest
import safetensors.torch
import torch
from fsspec.implementations.local import LocalFileSystem
from fsspec.registry import _registry
from support.checkpoint_jobs import Job, manager_of
from support.save_sweep import NEW, OLD, TIMEOUT, Sweep, WrongCheckpoint, put_stamp, stamp_of

from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.manager.job.services import job_of

pytestmark = pytest.mark.slow

LATER = NEW + 1


class FileServer(LocalFileSystem):
    """A local folder behind a URL. As with SFTP, a file is visible while it is written."""

    protocol = "server"

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(path.removeprefix(f"{cls.protocol}://"))

    def unstrip_protocol(self, name):
        return f"{self.protocol}://{name}"


class ObjectStore(FileServer):
    """As with S3, a file appears as a whole when it is closed."""

    protocol = "objects"

    def _open(self, path, mode="rb", **options):
        return Upload(path) if "w" in mode else super()._open(path, mode, **options)


class Upload(io.BytesIO):
    def __init__(self, path):
        super().__init__()
        self._path = Path(path)

    def seekable(self):
        return False

    def discard(self):
        super().close()

    def close(self):
        if not self.closed:
            root = next(folder for folder in self._path.parents if folder.name == "checkpoints")
            outside = root.with_name(f"upload-{threading.get_ident()}")
            outside.write_bytes(self.getvalue())
            super().close()
            os.replace(outside, self._path)


class Group:
    """A job of one group that has trained for ``steps``. Its ranks are threads."""

    def __init__(self, stack, ranks, steps):
        lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)
        stack.enter_context(lighthouse)
        self._pool = stack.enter_context(ThreadPoolExecutor(ranks))
        self._store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)
        options = {"timeout": TIMEOUT, "store_addr": "127.0.0.1", "store_port": self._store.port}
        self.jobs = list(
            self._pool.map(lambda rank: Job(manager_of(lighthouse, 0, rank, ranks, **options)), range(ranks))
        )
        stack.callback(self._on_all, lambda job: job.manager.shutdown(wait=False))
        self._on_all(lambda job: job.train(steps))
        for job in self.jobs:  # Each load would search the heap for the scheduler again.
            job.manager.script_state.register_found()
            job.manager.script_state.register_found = lambda: None

    def save(self, location, stamp, first_rank=0, **options):
        def save_rank(job):
            put_stamp(job.net, job.optimizer, stamp)
            job.manager.save_checkpoint(location, **options)
            job_of(job.manager).saves.checkpoints.await_background()

        self.run(save_rank, first_rank)

    def run(self, function, first_rank=0):
        """Return ``function(job)`` of each rank. The ranks take turns between their exchanges, so the order is fixed."""
        turns = [threading.Semaphore(int(rank == first_rank)) for rank in range(len(self.jobs))]
        sent = [[] for _ in self.jobs]

        def run_rank(job):
            rank = self.jobs.index(job)

            def exchange(value, timeout_ms=None):
                sent[rank].append(json.dumps(value))
                turns[rank - 1].release()
                assert turns[rank].acquire(timeout=60)
                return [json.loads(values[len(sent[rank]) - 1]) for values in sent]

            assert turns[rank].acquire(timeout=60)
            try:
                group = job_of(job.manager).group
                exchange.limit_ms = group.exchange.limit_ms
                exchange.reach = group.exchange.reach
                with mock.patch.multiple(
                    group, exchange=exchange, check_all_ranks=lambda advice: exchange(None)
                ):
                    return function(job)
            finally:
                turns[rank - 1].release()

        return self._on_all(run_rank)

    def _on_all(self, function):
        return list(self._pool.map(function, self.jobs))


class ScriptSweep(Sweep):
    def __init__(self, root, prefix, groups, **options):
        super().__init__(root, groups[NEW].jobs[0].manager)
        self.location = f"{prefix}{root}"
        self._suffix = ".committed" if prefix else ""
        self._groups = groups
        self._options = options

    def save(self, stamp):
        self._groups[NEW].save(self.location, stamp, keep=1, **self._options)

    def move_on(self):
        self._groups[LATER].save(self.location, LATER, keep=1)

    def resume(self):
        # Loading would skip a damaged checkpoint, but pruning would count it.
        for committed in self.root.glob(f"*/*.safetensors{self._suffix}"):
            stamp_of(*stamped_tensors(Path(str(committed).removesuffix(self._suffix))))
        reader = self._groups[0]
        (found,) = set(reader.run(lambda job: job.manager.load_checkpoint(self.location)))
        if not found:
            return None
        (folder,) = self.root.glob(f"step-{reader.jobs[0].manager.current_step()}-*")
        files = [folder / f"rank-{rank}.safetensors" for rank in range(len(reader.jobs))]
        # Earlier releases read the usual names, so whenever those are complete they must hold what was loaded.
        previous = [file.with_name(f".torchft_plus-previous-{file.name}") for file in files]
        if self._are_committed(previous) and not self._are_committed(files):
            files = previous
        tensors = []
        for file, job in zip(files, reader.jobs, strict=True):
            tensors += [*stamped_tensors(file), *job.net.parameters()]
        return stamp_of(*tensors)

    def _are_committed(self, files):
        return all(Path(f"{file}{self._suffix}").exists() for file in files)


def stamped_tensors(file):
    try:
        tensors = safetensors.torch.load(file.read_bytes())
    except (OSError, safetensors.SafetensorError) as error:
        raise WrongCheckpoint(f"{file} is committed, but cannot be read") from error
    stamped = [tensor for name, tensor in tensors.items() if name.endswith(("weight", "bias", "exp_avg"))]
    assert len(stamped) == 8, list(tensors)
    return stamped


@pytest.fixture(scope="module")
def groups_of():
    """For one and for two ranks, the groups by their step. That of step 0 only loads."""
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        for files in (FileServer, ObjectStore):
            patch.setitem(_registry, files.protocol, files)
        yield {
            ranks: {steps: Group(stack, ranks, steps) for steps in (0, OLD, NEW, LATER)} for ranks in (1, 2)
        }


@pytest.fixture
def root(tmp_path):
    folder = tmp_path / "checkpoints"
    folder.mkdir()
    (folder / "notes.txt").write_text("the user's")
    # Otherwise the owner's thread would create and remove this folder at any time.
    (folder / ".torchft_plus").mkdir()
    (folder / ".torchft_plus" / "kept").touch()
    return folder


@pytest.mark.variants(ci=1)
@pytest.mark.each_row_once
@pytest.mark.parametrize("previous", [None, OLD], ids=["first", "pruning"])
@pytest.mark.parametrize(
    ("ranks", "first_rank"), [(1, 0), (2, 0), (2, 1)], ids=["alone", "rank_0_first", "rank_1_first"]
)
@pytest.mark.parametrize("prefix", ["", "server://"], ids=["disk", "url"])
def test_a_save_of_a_new_step(groups_of, root, prefix, ranks, first_rank, previous):
    sweep = ScriptSweep(root, prefix, groups_of[ranks], first_rank=first_rank)
    if previous:
        groups_of[ranks][OLD].save(sweep.location, OLD)
    sweep.run(previous)


@pytest.mark.parametrize("prefix", ["", "objects://"], ids=["disk", "url"])
def test_a_save_in_the_background(groups_of, root, prefix):
    sweep = ScriptSweep(root, prefix, groups_of[1], background=True)
    groups_of[1][OLD].save(sweep.location, OLD)
    sweep.run(OLD)


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("prefix", "ranks"),
    [
        ("", 1),
        ("objects://", 1),
        ("server://", 1),
        ("", 2),
        ("server://", 2),
    ],
    ids=["disk", "object_store", "file_server", "two_ranks", "two_ranks_on_a_server"],
)
def test_a_second_save_of_the_same_step(groups_of, root, prefix, ranks):
    sweep = ScriptSweep(root, prefix, groups_of[ranks])
    sweep.save(OLD)
    sweep.run(OLD)
