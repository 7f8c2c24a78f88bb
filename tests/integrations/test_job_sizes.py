"""Scripts that use the world size or a collective must match the stock job, or end with an error or a reservation."""

import pytest
from forked_groups import rows, run

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


def results(folder, job, habit, groups, ranks, **options):
    run(folder, "sizes_worker.py", job, groups, ranks, habit=habit, **options)
    return rows(folder, "results")


@pytest.mark.parametrize(
    ("job", "habit", "groups", "ranks", "patched"),
    [
        ("lightning", "divided batch", 2, 1, True),
        ("trainer", "tokens per rank", 2, 1, True),
        ("trainer", "evaluation", 2, 1, False),
        ("trainer", "stored", 2, 1, True),
        ("trainer", "drop_last", 3, 1, False),
    ],
)
@pytest.mark.variants(ci=2, long=1)
def test_the_result_is_the_stock_jobs(tmp_path, job, habit, groups, ranks, patched):
    [stock] = results(tmp_path / "stock", job, habit, 1, groups * ranks, stock=True)
    for ours in results(tmp_path / "ours", job, habit, groups, ranks, patched=patched):
        assert (ours.get("refusal"), ours["reservations"]) == (None, [])
        assert ours["weights"] == pytest.approx(stock["weights"], abs=1e-4)
        assert ours["metrics"] == pytest.approx(stock["metrics"], abs=1e-4)


@pytest.mark.parametrize(
    ("job", "habit", "ranks", "message"),
    [
        ("lightning", "negatives", 1, "the loss depends on the gather in training_step()"),
        long("trainer", "negatives", 2, "the loss depends on the gather in gathered()"),
        long("lightning", "sized list", 1, "expects a tensor from every rank of the job"),
        long("lightning", "only shard", 1, "split by rank outside train_dataloader()"),
        long("lightning", "sync_batchnorm", 1, "sync_batchnorm"),
    ],
)
def test_an_unchanged_script_is_refused(tmp_path, monkeypatch, job, habit, ranks, message):
    """One group stands for two, because no launcher would stop a group that waits for the refused one."""
    monkeypatch.setenv("TORCHFT_PLUS_VIRTUAL_GROUPS", "2")
    for ours in results(tmp_path, job, habit, 1, ranks, patched=True):
        assert message in ours["refusal"] and "--replicas 1" in ours["refusal"]


@pytest.mark.parametrize(("job", "ranks"), [long("accelerator", 1), long("fabric", 1)])
def test_gathered_negatives_are_a_reservation_in_a_ported_script(tmp_path, job, ranks):
    for ours in results(tmp_path, job, "negatives", 2, ranks):
        [(code, text)] = ours["reservations"]
        assert code == "loss_uses_collective" and "gather" in text and ours["weights"]


@pytest.mark.long
def test_data_that_setup_splits_by_rank_is_a_reservation(tmp_path):
    for ours in results(tmp_path, "lightning", "shard", 2, 1, patched=True):
        [(code, text)] = ours["reservations"]
        assert code == "split_by_group_rank" and "setup() in sizes_worker.py" in text


@pytest.mark.parametrize(
    ("habit", "expected", "culprit"),
    [
        long("stored size", "loss_uses_collective", "training_step() in sizes_worker.py"),
        long("late mean", "other_world_size", "on_train_batch_end() in sizes_worker.py"),
    ],
)
def test_a_collective_that_cannot_be_followed_is_a_reservation(tmp_path, habit, expected, culprit):
    for ours in results(tmp_path, "lightning", habit, 2, 1, patched=True):
        [(code, text)] = ours["reservations"]
        assert code == expected and culprit in text


@pytest.mark.long
def test_one_group_may_have_a_sync_batch_norm(tmp_path):
    [ours] = results(tmp_path, "lightning", "frozen SyncBatchNorm", 1, 2, patched=True)
    assert (ours.get("refusal"), ours["reservations"]) == (None, [])
    assert all(ours["weights"][-4:]), "the layer's bias starts at zero"
