"""A new writer continues the offline run of Weights & Biases that a release has left."""

import importlib.util
from pathlib import Path

import pytest
from stored_state import unpack
from stored_wandb import write_rows
from support.releases import stored_since

from torchft_plus.titan.metrics.handover import Term

if importlib.util.find_spec("wandb") is not None:  # Only some versions of torchtitan install it.

    @pytest.mark.parametrize("release", stored_since("0.7.0"))
    def test_a_writer_finds_where_the_file_of_the_release_ends(tmp_path, monkeypatch, release):
        monkeypatch.chdir(tmp_path)
        first_missing = unpack(Path(__file__).with_name("fixtures") / release / "wandb.tar.xz", tmp_path)
        assert write_rows(Term("1", "1", 0, from_step=8), [8]) == first_missing
