"""A run resumes with another number of ranks in a group, and trains on the stock job's batches."""

import itertools
import os
from contextlib import closing
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from in_process import CONSTANT, ELASTIC, STOCK, TOKENS, Job, micro_batches, saving
from support import forks, rank_processes
from torch.distributed.tensor.debug import _clear_sharding_prop_cache

from torchft_plus.core.config import ConfigError
from torchft_plus.core.data.streams.reader_state import to_stored
from torchft_plus.titan import export
from torchft_plus.titan.training.checkpoint import READERS, SavedHead
from torchft_plus.titan.training.data import lag_of
from torchft_plus.titan.training.other_layout import DataLayout, RankEntry, SavedRanks

pytestmark = [pytest.mark.titan, pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]
BATCH = micro_batches(4)


def seen(group):
    """The sorted batches and the logged token count of each step, and all that was reported about the data."""
    reports = []
    if hasattr(group.trainer, "ft_session") and dist.get_rank() == 0:
        reports = [*set(group.reservations()) - {"short_steps"}]
    return [attempt.batches for attempt in group.attempts], group.curve("n_tokens_seen"), reports


def group_of_two(process, folder, lighthouse, jobs):
    """Train each of ``jobs`` with one group of two ranks."""
    os.chdir(folder)
    patch = pytest.MonkeyPatch()
    with patch.context() as during_set_up:
        during_set_up.setattr(dist, "init_process_group", lambda *_, **__: None)
        job = Job(patch)
    dist.init_process_group("gloo", store=process.store("torch"), rank=process.rank, world_size=2)
    os.environ.update(RANK=str(process.rank), WORLD_SIZE="2", MASTER_PORT=str(process.port))
    os.environ.update(TORCHELASTIC_USE_AGENT_STORE="True")
    job.address = lighthouse
    results = []
    with closing(job):
        for name, (steps, *flags) in jobs.items():
            dist.barrier()
            _clear_sharding_prop_cache()  # It holds the meshes of the job before.
            try:
                results.append(seen(job.train(steps, *flags, f"--fault_tolerance.job_id={name}", joins=True)))
            except ConfigError as error:
                results.append(str(error))
        dist.barrier()
    return dict(zip(jobs, results, strict=True))


@pytest.mark.slow
@pytest.mark.torchtitan("0.4", "0.5")
def test_two_groups_of_one_rank_continue_as_one_group_of_two_and_back(job, monkeypatch):
    job.train(1, CONSTANT, BATCH, saving(1, "constant"), groups=2)
    # The other group is absent, so its virtual rank stays at the beginning.
    job.train(1, ELASTIC, BATCH, saving(1, "elastic"), groups=2)
    job.train(1, CONSTANT, BATCH, saving(1, "single"))
    jobs = {
        "stock": (3, STOCK, BATCH, saving(1, "stock")),
        "constant": (2, CONSTANT, BATCH, saving(1, "constant")),
        "elastic": (2, ELASTIC, BATCH, saving(1, "elastic")),
        "single": (2, CONSTANT, BATCH, saving(1, "single")),
    }
    monkeypatch.setattr(rank_processes, "_PRELOAD", forks.TITAN)
    ranks = rank_processes.run_ranks(group_of_two, 2, os.getcwd(), job.address, jobs, timeout_s=120)
    first, second = (rank["stock"][0] for rank in ranks)
    tokens = ranks[0]["stock"][1]
    assert len({*itertools.chain(*first, *second)}) == 12

    assert [rank["constant"] for rank in ranks] == [([one[1]], [tokens[1]], []) for one in (first, second)]
    back = job.train(3, CONSTANT, BATCH, saving(100, "constant"), groups=3)
    assert seen(back) == ([first[2] + second[2]], [tokens[2]], [])

    absent = 2 * TOKENS
    assert [rank["elastic"] for rank in ranks] == [
        ([batches], [tokens[1] - absent], []) for batches in (first[1], second[0])
    ]
    assert export.main(["dump/elastic/step-2", "exported", *job.arguments(3, BATCH)]) == 0
    assert loader_state("exported", 0) == loader_state("dump/stock/step-2", 0)
    assert loader_state("exported", 1) == loader_state("dump/stock/step-1", 1)
    back = job.train(3, ELASTIC, BATCH, saving(100, "elastic"), groups=2, replica=1)
    assert seen(back) == ([second[1]], [tokens[2] - 2 * absent], [])

    # The stock job cannot change its number of data-parallel ranks either.
    assert all("Resume with 1 data-parallel ranks" in rank["single"] for rank in ranks)


def loader_state(path, rank):
    keys = dcp.FileSystemReader(path).read_metadata().state_dict_metadata
    state = {key: None for key in keys if key.startswith(f"dataloader.dp_rank_{rank}")}
    dcp.load(state, checkpoint_id=path, no_dist=True)
    assert state
    return state


def places(layout):
    """Yield the rank, the virtual group and the virtual rank of each reader. torchtitan's mesh has this order."""
    mesh = torch.arange(layout.pp * layout.data_ranks * layout.cp * layout.tp)
    for data_rank, ranks in enumerate(mesh.view(layout.pp, layout.data_ranks, -1).unbind(1)):
        for rank, group in itertools.product(ranks.flatten().tolist(), range(layout.virtual_groups)):
            yield rank, str(group), group * layout.data_ranks + data_rank


def resumed(path, head, layout, readers, now):
    """Save the ``readers`` of each rank as release 0.6.0 did, and return the head and the readers for ``now``."""
    texts = {rank: to_stored(list(layout), states) for rank, states in readers.items()}
    entries = {f"{READERS}{rank}": text for rank, text in texts.items()}
    dcp.save({"train_state": entries}, checkpoint_id=path, no_dist=True)
    ranks = {rank for rank, _, _ in places(now)}
    heads, converted = [], {}
    for rank in ranks:
        own = RankEntry.from_text(texts[rank] if ranks <= texts.keys() else None)
        new_head, entry = SavedRanks(str(path), head, rank, own).converted(head, now)
        heads.append(new_head)
        converted[rank] = entry.readers
    assert all(one == heads[0] for one in heads)
    return heads[0], converted


LAYOUTS = {
    "2 of 3": DataLayout(2, 1, 3, 1, 1, 1, "grain"),
    "6 of 1, pipeline": DataLayout(6, 1, 1, 1, 1, 2, "grain"),
    "1 of 6, HSDP": DataLayout(1, 2, 3, 1, 1, 1, "grain"),
    "3 of 2, tensors": DataLayout(3, 1, 2, 1, 2, 1, "grain"),
}


@pytest.mark.parametrize("route", [*itertools.permutations(LAYOUTS, 2)], ids=" to ".join)
def test_each_virtual_rank_keeps_its_position_and_its_state_through_two_changes(tmp_path, route):
    layout = DataLayout(3, 1, 2, 1, 1, 1, "grain")
    batches_read = [7, 7, 0, 0, 4, 4]
    head = SavedHead(7, 1, 6, {"0": 7, "2": 4})
    readers = {0: {}, 1: {}}
    for rank, name, virtual_rank in places(layout):
        readers[rank] |= {name: [0, f"state {virtual_rank}"], f"{name} (check)": [1, f"check {virtual_rank}"]}
    for index, now in enumerate(map(LAYOUTS.get, route)):
        head, readers = resumed(tmp_path / str(index), head, layout, readers, now)
        layout = now
        for rank, name, virtual_rank in places(now):
            states = readers[rank]
            assert head.positions.get(name, 0) - lag_of(name, states) == batches_read[virtual_rank]
            assert states[name] == [0, f"state {virtual_rank}"]
            assert states[f"{name} (check)"] == [1, f"check {virtual_rank}"]


def test_another_loader_gets_the_positions_without_the_states(tmp_path):
    head = SavedHead(7, 1, 2, {"0": 7, "1": 5})
    states = {0: {"0": [0, "first"], "1": [0, "second"]}}
    before, now = DataLayout(2, 1, 1, 1, 1, 1, "grain"), DataLayout(1, 1, 2, 1, 1, 1, "own")
    head, readers = resumed(tmp_path, head, before, states, now)
    assert [head.positions["0"] - lag_of("0", readers[rank]) for rank in (0, 1)] == [7, 5]
    assert "0" not in readers[0] | readers[1]


def test_a_grown_group_that_finds_no_entries_converts_the_positions_with_a_doubt(tmp_path):
    head, now = SavedHead(7, 1, 2, {"0": 7, "1": 7}, virtual_groups=2), DataLayout(1, 1, 2, 1, 1, 1)
    ranks = SavedRanks(str(tmp_path), head, 0, RankEntry())
    assert ranks.converted(head, now)[0].positions == {"0": 7} and "cannot be found" in ranks.doubt(now)


def test_an_entry_that_cannot_be_read_is_refused(tmp_path):
    dcp.save({"train_state": {f"{READERS}0": "[null, {}]"}}, checkpoint_id=tmp_path, no_dist=True)
    Path(tmp_path / "__0_0.distcp").write_bytes(b"")
    with pytest.raises(ConfigError, match="load_step"):
        SavedRanks(str(tmp_path), SavedHead(1, 1), 1, RankEntry())
