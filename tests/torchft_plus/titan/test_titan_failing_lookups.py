"""Each torchtitan looks for its checkpoints in its own way. None may take a failed lookup for a missing one."""

import errno
import importlib.util
from collections import Counter

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

import torch
import torch.distributed.checkpoint as dcp
from fsspec import AbstractFileSystem
from fsspec.implementations.memory import MemoryFileSystem
from support.storage_faults import fail_requests, retry_quickly
from test_titan_save_sweep import disk_of, stock_checkpointer, writer  # noqa: F401 - A fixture.

from torchft_plus.titan import versions
from torchft_plus.titan.stock.checkpoints import StockCheckpoints
from torchft_plus.titan.training import disk as disk_module
from torchft_plus.titan.training.checkpoint import KEY, SavedHead
from torchft_plus.titan.training.checkpoint_origin import saved_head_in

pytestmark = [pytest.mark.titan, pytest.mark.filterwarnings("ignore::UserWarning")]


def fail_lookups_of_store(monkeypatch, fails):
    counts, info = Counter(), MemoryFileSystem.info

    def failing(files, path, **options):
        counts[path] += 1
        if fails(counts[path]):
            raise OSError(errno.EBUSY, "Slow Down")
        return info(files, path, **options)

    monkeypatch.setattr(MemoryFileSystem, "info", failing)
    for query in ("exists", "isfile"):  # These hide errors, as an object store's do.
        monkeypatch.setattr(MemoryFileSystem, query, getattr(AbstractFileSystem, query))
    return counts


@pytest.mark.parametrize("is_url", [False, True])
def test_the_newest_checkpoint_is_loaded_although_lookups_fail(tmp_path, writer, monkeypatch, is_url):  # noqa: F811
    takes_urls = versions.check_installed() > (0, 2)
    folder = f"memory://{tmp_path}" if is_url and takes_urls else tmp_path
    for step in (4, 8):
        state = {"weight": torch.full((1, 4), float(step)), "optimizer": {"exp_avg": torch.zeros(4)}}
        dcp.save(state, checkpoint_id=f"{folder}/step-{step}")
    model = torch.nn.Linear(4, 1, bias=False)
    stock = stock_checkpointer(folder, model, torch.zeros(4), load_only=True, keep_latest_k=0)
    disk = disk_of(writer, StockCheckpoints(stock, write_timeout_s=60))
    retry_quickly(monkeypatch, attempts=100)
    if folder is tmp_path:
        failed = fail_requests(monkeypatch, tmp_path, "stat", lambda n: n in (1, 2, 4, 6))
    else:
        failed = fail_lookups_of_store(monkeypatch, lambda n: n < 3)
    assert disk.load(-1) and model.weight.tolist() == [[8.0] * 4]
    assert failed and not disk.warnings


@pytest.mark.parametrize(("name", "failing"), [(".metadata", 1), (".metadata", 2), ("__0_0.distcp", 1)])
def test_no_read_error_hides_the_head_of_a_checkpoint(tmp_path, monkeypatch, name, failing):
    dcp.save({f"train_state.{KEY}": SavedHead(8, 1, run="this").to_text()}, checkpoint_id=tmp_path)
    retry_quickly(monkeypatch, attempts=2)
    failed = fail_requests(monkeypatch, tmp_path / name, "open", lambda n: n == failing)
    assert saved_head_in(str(tmp_path)).run == "this" and failed


def test_no_rank_begins_to_load_a_checkpoint_that_another_does_not_see(tmp_path, monkeypatch):
    (tmp_path / ".metadata").touch()
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    monkeypatch.setattr(disk_module, "_exchange", lambda own: [own, own])
    disk_module._require_same_view(str(tmp_path))
    monkeypatch.setattr(disk_module, "_exchange", lambda own: [own, [True, False]])
    with pytest.raises(OSError, match="only some ranks"):
        disk_module._require_same_view(str(tmp_path))
