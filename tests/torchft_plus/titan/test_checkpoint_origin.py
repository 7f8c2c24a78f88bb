"""The torchtitan version that wrote a checkpoint is recognized from the names of its weights."""

import sys

import pytest
import torch
import torch.distributed.checkpoint as dcp

from torchft_plus.titan import versions
from torchft_plus.titan.training.checkpoint_origin import data_ranks_of, other_version_advice

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
KEYS = {
    "02": ["layers.0.feed_forward.w3.weight", "output.weight"],
    "03": ["layers.0.feed_forward.w3.weight", "lm_head.weight"],
    "04": ["layers.0.feed_forward.w13.weight", "lm_head.weight"],
    "custom": ["blocks.0.linear.weight", "output.weight"],
}


@pytest.mark.parametrize("installed", [2, 3, 4, 5])
@pytest.mark.parametrize("writer", KEYS)
def test_the_advice_names_the_extra_of_the_writer(writer, installed, tmp_path, monkeypatch):
    monkeypatch.setattr(versions, "check_installed", lambda: (0, installed))
    dcp.save({key: torch.zeros(1) for key in KEYS[writer]}, checkpoint_id=tmp_path, no_dist=True)
    advice = other_version_advice(str(tmp_path))
    if writer in ("custom", f"0{min(installed, 4)}"):
        assert advice is None
    else:
        assert f'pip install ".[titan{writer}]"' in advice


def test_an_unreadable_checkpoint_gets_no_advice(tmp_path):
    (tmp_path / ".metadata").write_bytes(b"damaged")
    assert other_version_advice(str(tmp_path)) is None


@pytest.mark.filterwarnings("error:.*_fsspec_filesystem is deprecated")
def test_a_missing_reader_does_not_make_a_checkpoint_look_damaged(tmp_path, monkeypatch):
    modules = [f"torch.distributed.checkpoint.{name}" for name in ("_fsspec_filesystem", "fsspec_filesystem")]
    monkeypatch.delitem(sys.modules, modules[0], raising=False)
    dcp.save({"dataloader.dp_rank_0": torch.zeros(1)}, checkpoint_id=tmp_path, no_dist=True)
    assert data_ranks_of(f"file://{tmp_path}") == 1
    for module in modules:
        monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(ImportError):
        data_ranks_of(f"file://{tmp_path}")
