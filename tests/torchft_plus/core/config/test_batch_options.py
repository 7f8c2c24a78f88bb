"""The keys of a constant batch in the run file."""

from __future__ import annotations

from pathlib import Path

import pytest

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.batch import BatchOptions, MicrobatchOptions


def run_file(**table: object) -> RunFile:
    document = {
        "fault_tolerance": {"enable": True, **table},
        "launch": {"replicas": 2},
        "training": {"steps": 5},
    }
    return RunFile.from_document(Path("run.toml"), document)


@pytest.mark.parametrize(
    ("table", "sentence"),
    [
        (
            {"batch": "elastic", "audit_every": 5},
            'audit_every needs a constant batch, but batch is "elastic"',
        ),
        ({"audit_every": 5, "semi_sync_method": "diloco"}, "audit_every applies only when"),
        ({"active_groups": 3}, "only 2 groups"),
        ({"on_death": "topup"}, 'on_death .* "recompute", "skip"'),
        ({"audit_tolerance": float("nan")}, "audit_tolerance"),
        (
            {"batch": "constant", "semi_sync_method": "diloco"},
            "batch applies only when gradients are averaged",
        ),
        ({"budget": "tokens", "semi_sync_method": "diloco"}, "budget applies only when"),
    ],
)
def test_invalid_batch_options_are_refused(table: dict[str, object], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        run_file(**table)


@pytest.mark.parametrize(
    ("table", "mode"),
    [
        ({}, "constant"),
        ({"audit_every": 5, "exact_sums": True, "lr_scale": "sqrt"}, "constant"),
        ({"batch": "elastic"}, "elastic"),
        ({"batch": "wait"}, "wait"),
        ({"semi_sync_method": "diloco"}, "elastic"),
    ],
)
def test_the_batch_is_constant_unless_a_key_asks_for_another(table: dict[str, object], mode: str) -> None:
    assert run_file(**table).fault_tolerance.batch_mode == mode


def test_with_a_budget_of_tokens_the_launcher_does_not_know_the_last_step() -> None:
    assert (run_file().commits, run_file(budget="tokens").commits) == (5, None)


def test_lr_scale_gives_the_factor_for_a_quarter_of_the_batch() -> None:
    assert [BatchOptions(lr_scale=rule).lr_factor(0.25) for rule in ("none", "sqrt", "linear")] == [
        1,
        0.5,
        0.25,
    ]


@pytest.mark.parametrize(("most", "active", "read"), [(0, 0, None), (4, 0, None), (3, 0, 9), (4, 2, 8)])
def test_a_limit_that_leaves_shards_unread_is_reported(most: int, active: int, read: int | None) -> None:
    said = MicrobatchOptions(max_micro_batches=most, active_groups=active).unread_micro_batches(12, 3)
    assert said is None if read is None else f"only {read} of the 12 micro-batches" in said
