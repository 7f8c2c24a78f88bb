"""torch's timeouts end the process, so they must outlast a paused rank and our timeout for a collective between groups."""

from __future__ import annotations

from pathlib import Path

import pytest

from torchft_plus.titan.config import read


@pytest.mark.parametrize(
    ("settings", "comm", "expected", "warned"),
    [
        (
            'process_group = "rccl"',
            "train_timeout_seconds = 100",
            (1860, 180),
            ["comm.train_timeout_seconds"],
        ),
        ('process_group = "nccl"', "", (1860, 1860), []),
        ('process_group = "gloo"', "", (1860, 1860), []),
        ('process_group = "nccl"\nbusy_timeout_ms = 1', "", (300, 180), []),
        ('process_group = "nccl"', "train_timeout_seconds = 180", (1860, 180), []),
        (
            'process_group = "nccl"\ntimeout_ms = 240000',
            "init_timeout_seconds = 9",
            (540, 2040),
            ["comm.init_timeout_seconds"],
        ),
        ('process_group = "gloo"', "train_timeout_seconds = 100", (1860, 100), []),
        ("", "train_timeout_seconds = 100", (1860, 100), []),
        (
            "[launch]\nreplicas = 2\ngpus_per_rank = 1",
            "train_timeout_seconds = 100",
            (1860, 180),
            ["comm.train_timeout_seconds"],
        ),
    ],
)
def test_a_short_torchtitan_timeout_is_raised_with_a_warning(
    tmp_path: Path, settings: str, comm: str, expected: tuple[int, int], warned: list[str]
) -> None:
    (path := tmp_path / "run.toml").write_text(
        f"[comm]\n{comm}\n[fault_tolerance]\nenable = true\ngroup_size = 2\n{settings}\n"
    )
    config = read(["--job.config_file", str(path)], {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1"})
    table = config.tables["comm"]
    assert (table.get("init_timeout_seconds"), table["train_timeout_seconds"]) == expected
    assert [one.split()[0] for one in config.warnings] == warned


def test_a_rank_that_finds_a_gpu_raises_the_timeout_although_the_file_asks_for_none(tmp_path: Path) -> None:
    (path := tmp_path / "run.toml").write_text(
        "[comm]\ntrain_timeout_seconds = 100\n[fault_tolerance]\nenable = true\ngroup_size = 2\n"
    )
    config = read(["--job.config_file", str(path)], {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1"}, has_gpu=True)
    assert config.tables["comm"]["train_timeout_seconds"] == 180
